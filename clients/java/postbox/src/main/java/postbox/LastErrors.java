package postbox;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import java.util.Optional;

/**
 * The errors of a handler's last statement on MySQL. A handler can hide or swallow the driver's exception, but the
 * server still knows how that statement ended.
 */
record LastErrors(List<SQLException> errors) {
    static final LastErrors NONE = new LastErrors(List.of());

    private static final int CODE_LOCK_WAIT_TIMEOUT = 1205;
    private static final int CODE_LOCK_TABLE_FULL = 1206;
    /** The server does not report the SQLSTATE again, so this is the general one. */
    private static final String STATE = "HY000";

    static LastErrors read(Connection tx) throws SQLException {
        Sql.Reader<SQLException> reader = row -> new SQLException(row.getString("Message"), STATE, row.getInt("Code"));
        return new LastErrors(Sql.query(tx, "SHOW ERRORS", reader));
    }

    /** Returns the error with which this server is known to roll a whole transaction back. */
    Optional<SQLException> rollback(Connection tx) {
        return errors.stream().filter(error -> endsTransaction(tx, error)).findFirst();
    }

    private static boolean endsTransaction(Connection tx, SQLException error) {
        if (error.getErrorCode() != CODE_LOCK_WAIT_TIMEOUT) {
            return Failures.rollsBack(error) || error.getErrorCode() == CODE_LOCK_TABLE_FULL;
        }

        try {
            return Sql.query(tx, "SELECT @@innodb_rollback_on_timeout = 1", row -> row.getBoolean(1)).get(0);
        } catch (SQLException unknown) {
            return false;
        }
    }
}
