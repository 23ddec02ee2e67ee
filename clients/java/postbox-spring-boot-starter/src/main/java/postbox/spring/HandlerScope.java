package postbox.spring;

import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.util.Optional;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Takes the place of Spring's own connection holder while a handler or a request runs, so that {@code JdbcTemplate}
 * gets postbox's guarded connection. Spring unbinds it while a {@code REQUIRES_NEW} method runs.
 */
final class HandlerScope extends ConnectionHolder implements AutoCloseable {
    final SpringTransactions transactions;
    private final ConnectionHolder outer;

    private HandlerScope(SpringTransactions transactions, Connection tx, ConnectionHolder outer) {
        // JPA's manager leaves its holder inactive, so that a JDBC manager does not take the transaction for its own.
        super(tx, transactions.manager() instanceof DataSourceTransactionManager);
        this.transactions = transactions;
        this.outer = outer;
    }

    static HandlerScope open(SpringTransactions transactions, Connection tx) {
        var outer = (ConnectionHolder) TransactionSynchronizationManager.unbindResource(transactions.dataSource());
        var scope = new HandlerScope(transactions, tx, outer);
        scope.setSynchronizedWithTransaction(outer.isSynchronizedWithTransaction());
        if (outer.hasTimeout()) {
            scope.setTimeoutInMillis(outer.getDeadline().getTime() - System.currentTimeMillis());
        }

        TransactionSynchronizationManager.bindResource(transactions.dataSource(), scope);
        return scope;
    }

    static Optional<HandlerScope> current() {
        return TransactionSynchronizationManager.getResourceMap().values().stream()
            .filter(HandlerScope.class::isInstance)
            .map(HandlerScope.class::cast)
            .findAny();
    }

    int isolation() throws SQLException {
        boolean isDeclared = transactions.isolation() != TransactionDefinition.ISOLATION_DEFAULT;
        return isDeclared ? transactions.isolation() : getConnection().getTransactionIsolation();
    }

    /** One holder numbers all savepoints, because MySQL replaces a savepoint that has the same name. */
    @Override
    public Savepoint createSavepoint() throws SQLException {
        return outer.createSavepoint();
    }

    @Override
    public void close() {
        TransactionSynchronizationManager.unbindResourceIfPossible(transactions.dataSource());
        TransactionSynchronizationManager.bindResource(transactions.dataSource(), outer);
        if (isRollbackOnly()) {
            outer.setRollbackOnly();
        }
    }
}
