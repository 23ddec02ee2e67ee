package postbox;

import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.time.Duration;
import java.util.List;

/** Calls the receive queue's SQL functions for one consumer, on PostgreSQL and MySQL. */
record ReceiveQueue(Postbox postbox, String consumer, int batch) {
    /** The longest delay that the function {@code defer} accepts. */
    private static final Duration DELAY_MAX = Duration.ofDays(30);

    /** Returns null if no event is due. */
    Lease take(Connection connection) throws SQLException {
        record Row(String lease, Message message) {}

        Dialect dialect = postbox.dialect(connection);
        String verb = dialect instanceof PostgresDialect ? "SELECT * FROM " : "CALL ";
        List<Row> rows = alone(connection, verb + dialect.name("take") + "(?, ?)",
            row -> new Row(row.getString("lease"), Message.read(row, postbox.json)), consumer, batch);
        return rows.isEmpty() ? null : new Lease(rows.get(0).lease(), rows.stream().map(Row::message).toList());
    }

    void fail(Connection connection, Lease lease, String error) throws SQLException {
        Dialect dialect = postbox.dialect(connection);
        String sql = "SELECT " + dialect.name("fail") + "(" + dialect.uuidParameter() + ", ?)";
        alone(connection, sql, row -> null, lease.id(), error);
    }

    void defer(Connection connection, Lease lease, Duration delay, String reason) throws SQLException {
        Dialect dialect = postbox.dialect(connection);
        String sql = "SELECT " + dialect.name("defer") + "(" + dialect.uuidParameter() + ", ?, ?)";
        double seconds = delay.isNegative() ? 0 : (delay.compareTo(DELAY_MAX) < 0 ? delay : DELAY_MAX).toMillis() / 1e3;
        alone(connection, sql, row -> null, lease.id(), seconds, reason);
    }

    /**
     * Completes the lease in the handler's transaction, and returns a check to run just before the commit.
     *
     * <p>The check fails if that transaction has ended, as it does if a handler catches a database error. PostgreSQL's
     * driver would report the commit as successful. MySQL would commit the later writes without the completion.
     */
    Check complete(Connection tx, Lease lease) throws SQLException {
        Dialect dialect = postbox.dialect(tx);
        if (dialect instanceof PostgresDialect) {
            String sql = "SELECT pg_current_xact_id()::text, " + dialect.name("complete") + "(?::uuid)";
            String transaction = Sql.text(tx, sql, lease.id());
            return () -> {
                if (!transaction.equals(Sql.text(tx, "SELECT pg_current_xact_id()::text"))) {
                    throw new SQLException("the handler has ended its transaction", "2D000");
                }
            };
        }
        Sql.text(tx, "SELECT " + dialect.name("complete") + "(?)", lease.id());
        Sql.execute(tx, "SAVEPOINT postbox_handler");
        return () -> Sql.execute(tx, "RELEASE SAVEPOINT postbox_handler");
    }

    /** Calls a routine in a READ COMMITTED transaction of its own, whatever the connection's settings are. */
    private <T> List<T> alone(Connection connection, String call, Sql.Reader<T> reader, Object... parameters)
            throws SQLException {
        Dialect dialect = postbox.dialect(connection);
        if (dialect instanceof SqliteDialect) {
            throw new SQLFeatureNotSupportedException("there is no receive queue on SQLite", "0A000");
        }
        boolean isPostgres = dialect instanceof PostgresDialect;
        String sql = isPostgres ? "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; " + call : call;
        try {
            // MySQL's procedure sets its own isolation level, and each change of autocommit costs a round trip there.
            if (!isPostgres && connection.getAutoCommit()) {
                return Sql.query(connection, sql, reader, parameters);
            }
            return JdbcTransactions.run(connection, tx -> Sql.query(tx, sql, reader, parameters));
        } catch (SQLException error) {
            throw dialect.translate(error, "queue");
        }
    }

    /** The events of one {@code take}, of which there is at least one. */
    record Lease(String id, List<Message> messages) {}

    @FunctionalInterface
    interface Check {
        void run() throws SQLException;
    }
}
