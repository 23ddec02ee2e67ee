package postbox;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.Set;

/**
 * Refuses the default schema on MySQL if it belongs to another database than the connection's, as when staging runs on
 * production's server. The procedure {@code check_owner} has the rule.
 */
final class OwnerCheck {
    /** The outbox is older than the procedure, or the schema has no outbox. */
    private static final int CODE_MISSING = 1305;
    /** The user may not call the procedure, or its definer was dropped (two errors). */
    private static final Set<Integer> CODES_DENIED = Set.of(1370, 1449, 1045);
    private static final String HINT = "run postbox setup and "
        + "GRANT EXECUTE ON PROCEDURE postbox.check_owner to this user, "
        + "or run postbox repair if its definer was dropped, or set the schema to \"postbox\" to skip this check";

    private final boolean isSchemaSet;
    private volatile boolean isWriterChecked;

    /** An application that names its schema shares that schema on purpose, and is not checked. */
    OwnerCheck(boolean isSchemaSet) {
        this.isSchemaSet = isSchemaSet;
    }

    /** Whether {@link #require} has thrown the error because the procedure cannot run. */
    static boolean isDenial(Throwable error) {
        return error instanceof NotInstalledException denial && CODES_DENIED.contains(denial.getErrorCode());
    }

    /** Returns the SQL for the database that claims a worker's consumer in {@code join_queue}. */
    String claimant() {
        return isSchemaSet ? "NULL" : "database()";
    }

    /** Asks the database until a call has passed. */
    void requireForWriter(Connection tx) throws SQLException {
        if (!isWriterChecked) {
            require(tx, null);
            isWriterChecked = true;
        }
    }

    /** The consumer is null for a writer. Throws {@link NotInstalledException} if the procedure cannot run. */
    void require(Connection connection, String consumer) throws SQLException {
        if (isSchemaSet) {
            return;
        }

        try {
            Sql.query(connection, "CALL `postbox`.check_owner(database(), ?)", _ -> null, consumer);
        } catch (SQLException error) {
            if (CODES_DENIED.contains(error.getErrorCode())) {
                throw new NotInstalledException(error.getMessage() + "; hint: " + HINT, error.getSQLState(), error);
            }
            if (error.getErrorCode() != CODE_MISSING) {
                throw error;
            }
        }
    }
}
