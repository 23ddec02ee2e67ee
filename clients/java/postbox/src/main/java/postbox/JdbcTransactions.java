package postbox;

import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import javax.sql.DataSource;
import postbox.internal.SideWrites;

/** Transactions without a framework. */
record JdbcTransactions(DataSource dataSource) implements Transactions {
    @Override
    public <T, E extends Exception> T run(Work<T, E> work) throws SQLException, E {
        try (Connection connection = dataSource.getConnection()) {
            return run(connection, tx -> {
                Postbox.Action<SQLException> check = SideWrites.watch(dataSource, tx);
                T result = work.run(GuardedConnection.of(tx));
                check.run();
                return result;
            });
        }
    }

    static <T, E extends Exception> T run(Connection connection, Work<T, E> work) throws SQLException, E {
        boolean autoCommit = connection.getAutoCommit();
        connection.setAutoCommit(false);
        T result;
        try {
            result = work.run(connection);
            connection.commit();
        } catch (Throwable error) {
            try {
                connection.rollback();
                // Only after a successful rollback, because this call commits an open transaction.
                connection.setAutoCommit(autoCommit);
            } catch (SQLException broken) {
                error.addSuppressed(broken);
                Connections.discard(connection);
            }

            if (Failures.spoilsConnection(error)) {
                Connections.discard(connection);
            }
            throw error;
        }
        try {
            connection.setAutoCommit(autoCommit);
        } catch (SQLException broken) {
            System.getLogger(Transactions.class.getName()).log(Level.DEBUG, "lost a connection after a commit", broken);
        }
        return result;
    }
}
