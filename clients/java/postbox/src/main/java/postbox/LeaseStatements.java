package postbox;

import java.sql.Connection;
import java.sql.SQLException;
import org.postgresql.PGConnection;
import org.postgresql.jdbc.AutoSave;

/** The worker's own statements inside a handler's transaction. */
record LeaseStatements(Connection tx, Dialect dialect, Lease lease) {
    private static final String SAVEPOINT = "SAVEPOINT postbox_handler";
    /** A handler's role must not stay in the session, and may be unable to call {@code finish_lease}. */
    private static final String FINISH_POSTGRES = """
        SELECT set_config('role', current_setting('postbox.role'), false) IS NOT NULL AS is_intact
        WHERE current_setting('postbox.role', true) NOT IN ('', current_setting('role'));
        SELECT %s(?) AS is_intact""";

    /** Locks the lease, and sets a savepoint that exists only in this transaction. */
    void begin() throws SQLException {
        String call = dialect.name("begin_lease") + "(?)";

        if (dialect instanceof MySqlDialect) {
            Sql.query(tx, "CALL " + call, _ -> null, lease.id());
        } else if (mayShareSavepoint()) {
            Sql.query(tx, "SELECT " + call + "; " + SAVEPOINT, _ -> null, lease.id());
        } else {
            Sql.query(tx, "SELECT " + call, _ -> null, lease.id());
            Sql.execute(tx, SAVEPOINT);
        }
    }

    /** With autosave, PostgreSQL's driver can release a savepoint that shares a statement, together with its own. */
    private boolean mayShareSavepoint() throws SQLException {
        boolean isKnownDriver = OptionalClasses.PGJDBC && tx.isWrapperFor(PGConnection.class);
        return isKnownDriver && tx.unwrap(PGConnection.class).getAutosave() == AutoSave.NEVER;
    }

    /** Call this before any other statement follows the handler's. Only MySQL needs to be asked. */
    LastErrors lastErrors() throws SQLException {
        return dialect instanceof MySqlDialect ? LastErrors.read(tx) : LastErrors.NONE;
    }

    /**
     * Completes the lease, and returns false if the handler has committed by itself.
     *
     * @param mayCommit whether no framework manages the transaction, so that the commit can share this round trip
     * @param lastErrors explain a transaction that has ended, if the server has rolled it back
     */
    boolean finish(boolean mayCommit, LastErrors lastErrors) throws SQLException {
        String call = dialect instanceof PostgresDialect
            ? FINISH_POSTGRES + (mayCommit ? "; COMMIT" : "")
            : "CALL %s(?)";
        String sql = call.formatted(dialect.name("finish_lease"));
        try {
            return !Sql.query(tx, sql, row -> row.getBoolean("is_intact"), lease.id()).contains(false);
        } catch (SQLException error) {
            throw Failures.hasState(error, "PB014") ? lastErrors.rollback(tx).orElse(error) : error;
        }
    }

    /** Returns whether the handler has ended the transaction. This works even if an error has aborted it. */
    boolean probe() throws SQLException {
        try {
            Sql.execute(tx, "ROLLBACK TO " + SAVEPOINT);
            return false;
        } catch (SQLException error) {
            if (Failures.isMissingSavepoint(error)) {
                return true;
            }
            throw error;
        }
    }
}
