package postbox.internal;

import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Objects;
import java.util.OptionalLong;
import javax.sql.DataSource;
import postbox.Postbox;
import postbox.Transactions;

/**
 * Notices writes in another transaction on a handler's thread. They would stay if the handler failed, and its retry
 * would repeat them. JDBC has no hook for statements, so this class asks the server what a transaction has done.
 */
public final class SideWrites {
    private static final ThreadLocal<SideWrites> CURRENT = new ThreadLocal<>();
    /** A transaction id alone would also count row locks and sequences. */
    private static final String WRITES_POSTGRES = """
        SELECT count(*)
        FROM pg_catalog.pg_locks l
        JOIN pg_catalog.pg_class c ON c.oid = l.relation
        WHERE pg_current_xact_id_if_assigned() IS NOT NULL
          AND l.pid = pg_backend_pid()
          AND l.mode IN ('RowExclusiveLock', 'AccessExclusiveLock')
          AND c.relkind = 'r'
          AND c.relpersistence <> 't'""";
    private static final String WRITES_MYSQL = """
        SHOW SESSION STATUS
        WHERE Variable_name REGEXP '^Com_(insert|update|delete|replace|truncate|load)'""";

    private final DataSource pool;
    private final Connection own;
    private SQLException refusal;

    private SideWrites(DataSource pool, Connection own) {
        this.pool = pool;
        this.own = own;
    }

    /** Runs a handler. A refused write fails it, even if it catches the error. */
    public static <T, E extends Exception> T guard(DataSource pool, Connection tx, Transactions.Work<T, E> handler)
            throws SQLException, E {
        SideWrites outer = CURRENT.get();
        SideWrites guard = new SideWrites(pool, tx);

        CURRENT.set(guard);
        try {
            T result = handler.run(tx);
            if (guard.refusal != null) {
                throw guard.refusal;
            }
            return result;
        } finally {
            CURRENT.set(outer);
        }
    }

    /** Runs code whose writes are meant to stay. */
    public static <E extends Exception> void allow(Postbox.Action<E> action) throws E {
        SideWrites outer = CURRENT.get();

        CURRENT.remove();
        try {
            action.run();
        } finally {
            CURRENT.set(outer);
        }
    }

    /** Whether this thread runs a handler that has a transaction. */
    public static boolean isGuarding() {
        return CURRENT.get() != null;
    }

    /** Like {@link #watch(Connection)}, but checks nothing unless this thread runs a handler of this pool. */
    public static Postbox.Action<SQLException> watch(DataSource pool, Connection tx) {
        return isGuarding() && CURRENT.get().pool == pool ? watch(tx) : () -> {};
    }

    /** Takes a transaction that has just begun inside a handler, and returns the check to run before its commit. */
    public static Postbox.Action<SQLException> watch(Connection tx) {
        // On PostgreSQL, a first statement would keep the application from setting an isolation level.
        SideWrites guard = CURRENT.get();
        OptionalLong before = mySqlWrites(tx);
        return () -> {
            if (ask(tx, WRITES_POSTGRES, before.isPresent() ? WRITES_MYSQL : null).orElse(0) > before.orElse(0)) {
                guard.refuse();
            }
        };
    }

    /** Takes a connection on which postbox is about to write. It may only be another wrapper of the handler's. */
    public static void check(Connection tx) throws SQLException {
        SideWrites guard = CURRENT.get();
        if (guard == null || guard.own == tx || !isSameDatabase(guard.own, tx)) {
            return;
        }

        OptionalLong expected = session(guard.own);
        OptionalLong found = session(tx);
        if (expected.isPresent() && found.isPresent() && !found.equals(expected)) {
            guard.refuse();
        }
    }

    /** Whether both connections are shown to wrap one session, and so one transaction. */
    public static boolean isSameSession(Connection one, Connection other) throws SQLException {
        if (!isSameDatabase(one, other)) {
            return false;
        }

        OptionalLong expected = session(one);
        return expected.isPresent() && expected.equals(session(other));
    }

    private static boolean isSameDatabase(Connection one, Connection other) throws SQLException {
        return Objects.equals(one.getMetaData().getURL(), other.getMetaData().getURL());
    }

    private void refuse() throws SQLException {
        String problem = "a handler writes beside its transaction at " + CallSite.find() + ", so a retry repeats that "
            + "write; hint: use the handler's transaction, or `outsideTransaction` if the write should stay";
        refusal = new SQLException(problem, "25000");
        throw refusal;
    }

    private static OptionalLong mySqlWrites(Connection tx) {
        try {
            return ask(tx, null, WRITES_MYSQL);
        } catch (SQLException unsupported) {
            return OptionalLong.empty(); // the transaction is still empty
        }
    }

    private static OptionalLong session(Connection tx) throws SQLException {
        return ask(tx, "SELECT pg_backend_pid()", "SELECT connection_id()");
    }

    /** Sums the last column. Returns nothing if the query is null, or if the transaction was aborted already. */
    private static OptionalLong ask(Connection tx, String onPostgres, String onMySql) throws SQLException {
        try (Statement statement = tx.createStatement()) {
            String sql = switch (tx.getMetaData().getDatabaseProductName()) {
                case "PostgreSQL" -> onPostgres;
                case "MySQL", "MariaDB" -> onMySql;
                default -> null;
            };
            if (sql == null) {
                return OptionalLong.empty();
            }

            long sum = 0;
            ResultSet rows = statement.executeQuery(sql);
            while (rows.next()) {
                sum += rows.getLong(rows.getMetaData().getColumnCount());
            }
            return OptionalLong.of(sum);
        } catch (SQLException error) {
            // This error has aborted the transaction, whose commit would then roll back silently.
            if (!"25P02".equals(error.getSQLState())) {
                throw error;
            }
            return OptionalLong.empty();
        }
    }
}
