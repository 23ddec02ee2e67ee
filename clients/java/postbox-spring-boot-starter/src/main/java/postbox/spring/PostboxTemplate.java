package postbox.spring;

import java.sql.SQLException;
import java.util.List;
import java.util.Objects;
import java.util.UUID;
import org.springframework.dao.DataAccessException;
import org.springframework.dao.DataIntegrityViolationException;
import org.springframework.dao.DuplicateKeyException;
import org.springframework.dao.InvalidDataAccessResourceUsageException;
import org.springframework.jdbc.UncategorizedSQLException;
import org.springframework.jdbc.support.SQLExceptionSubclassTranslator;
import org.springframework.jdbc.support.SQLExceptionTranslator;
import org.springframework.transaction.IllegalTransactionStateException;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.TransactionTemplate;
import postbox.InOrder;
import postbox.NotInTransactionException;
import postbox.NotInstalledException;
import postbox.Postbox;
import postbox.PostboxException;
import postbox.Schedule;
import postbox.SequenceConflictException;
import postbox.Transactions;

/**
 * The methods of {@link Postbox}, in the current Spring transaction. The starter provides it as a bean.
 *
 * <p>Each method behaves as if it had {@code @Transactional(propagation = MANDATORY)}. It throws
 * {@link IllegalTransactionStateException} outside a transaction, and any failure marks the transaction as
 * rollback-only. With JPA, it first flushes the persistence context, so do not call it from an entity listener.
 *
 * <p>A failure is a {@link DataAccessException}. For postbox's own errors, its cause is a {@link PostboxException}.
 */
public final class PostboxTemplate {
    private static final SQLExceptionTranslator TRANSLATOR = new SQLExceptionSubclassTranslator();

    final Postbox postbox;
    final SpringTransactions transactions;

    /**
     * Creates a template for the database of a further transaction manager. Do so before that manager is in use.
     *
     * @throws IllegalArgumentException if the manager is not Spring's for JDBC or for JPA
     */
    public PostboxTemplate(Postbox postbox, PlatformTransactionManager manager) {
        this.postbox = Objects.requireNonNull(postbox);
        transactions = SpringTransactions.of(manager);
        TransactionMarker.watch(transactions.manager());
        SeparateTransactions.watch(transactions.manager());
    }

    /** Publishes an {@link postbox.EventType} record or an {@link postbox.Event}. See {@link Postbox#publish}. */
    public UUID publish(Object event) {
        return call(tx -> postbox.publish(tx, event));
    }

    /** See {@link Postbox#publishAll}. */
    public List<UUID> publishAll(List<?> events) {
        return call(tx -> postbox.publishAll(tx, events));
    }

    /** See {@link Postbox#storeSchedule}. */
    public void storeSchedule(Schedule schedule) {
        call(tx -> {
            postbox.storeSchedule(tx, schedule);
            return null;
        });
    }

    /** See {@link Postbox#removeSchedule}. */
    public void removeSchedule(String name) {
        call(tx -> {
            postbox.removeSchedule(tx, name);
            return null;
        });
    }

    /** See {@link Postbox#nextSeq}. */
    public long nextSeq(String aggregateType, String aggregateId) {
        return call(tx -> postbox.nextSeq(tx, aggregateType, aggregateId));
    }

    /** See {@link Postbox#audit}. */
    public void audit(String entity, String id, String action, Object data) {
        call(tx -> {
            postbox.audit(tx, entity, id, action, data);
            return null;
        });
    }

    /** See {@link Postbox#once}. */
    public boolean once(String consumer, String eventId) {
        return call(tx -> postbox.once(tx, consumer, eventId));
    }

    /** See {@link Postbox#acceptInOrder}. */
    public InOrder acceptInOrder(String consumer, String aggregateType, String aggregateId, long seq, String eventId) {
        return call(tx -> postbox.acceptInOrder(tx, consumer, aggregateType, aggregateId, seq, eventId));
    }

    /** See {@link Postbox#acceptNewer}. */
    public boolean acceptNewer(String consumer, String aggregateType, String aggregateId, long seq) {
        return call(tx -> postbox.acceptNewer(tx, consumer, aggregateType, aggregateId, seq));
    }

    /**
     * Suspends the current transaction, if there is one, and runs code whose writes should stay even if its handler
     * fails. See {@link Postbox#outsideTransaction}.
     */
    public void outsideTransaction(Runnable action) {
        var suspending = new TransactionTemplate(transactions.manager());
        suspending.setPropagationBehavior(TransactionDefinition.PROPAGATION_NOT_SUPPORTED);
        postbox.outsideTransaction(() -> suspending.executeWithoutResult(_ -> action.run()));
    }

    /** Throws only unchecked exceptions, because {@code @Transactional} commits after a checked one. */
    <T> T call(Transactions.Work<T, RuntimeException> work) {
        try {
            return transactions.join(work);
        } catch (NotInTransactionException error) {
            throw new IllegalTransactionStateException(error.getMessage(), error);
        } catch (NotInstalledException error) {
            throw new InvalidDataAccessResourceUsageException(error.getMessage(), error);
        } catch (SequenceConflictException error) {
            throw new DuplicateKeyException(error.getMessage(), error);
        } catch (PostboxException error) {
            throw new DataIntegrityViolationException(error.getMessage(), error);
        } catch (SQLException error) {
            DataAccessException translated = TRANSLATOR.translate("postbox", null, error);
            throw translated != null ? translated : new UncategorizedSQLException("postbox", null, error);
        }
    }
}
