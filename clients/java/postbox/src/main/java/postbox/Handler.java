package postbox;

import java.sql.Connection;

/** Applies one typed event. See {@link Handlers}. */
@FunctionalInterface
public interface Handler<T> {
    /**
     * Applies the event. The writes on {@code tx} commit together with the record that the event is applied, so do not
     * commit or roll back. An exception rolls back and uses an attempt, unless it is a {@link RetryLaterException}
     * or a {@link PauseConsumerException}.
     * The worker cancels a handler by interrupting its thread. {@code tx} stops working when the handler ends.
     *
     * @param message the event's id, headers and other metadata
     */
    void handle(Connection tx, T event, Message message) throws Exception;

    /** Makes an external call, such as sending a mail. See {@link Handlers#onWithoutTransaction}. */
    @FunctionalInterface
    interface WithoutTransaction<T> {
        /** Runs at least once, so use {@link Message#eventId} as the call's idempotency key. */
        void handle(T event, Message message) throws Exception;
    }
}
