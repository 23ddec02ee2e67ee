package postbox;

import java.sql.Connection;
import java.util.List;

/** Applies a list of events. See {@link Handlers#onBatch(Class, BatchHandler)}. */
@FunctionalInterface
public interface BatchHandler<T> {
    /**
     * Applies the events, under the rules of {@link Handler#handle}. After an exception, each event comes again in a
     * list of its own, and only an event that fails alone uses attempts. A {@link RetryLaterException} delays all
     * events of the list.
     *
     * @param events an unmodifiable list that is never empty, and in which each aggregate's events are in order
     */
    void handle(Connection tx, List<Received<T>> events) throws Exception;

    /** Makes one external call for a list of events. See {@link Handlers#onBatchWithoutTransaction}. */
    @FunctionalInterface
    interface WithoutTransaction<T> {
        /** Makes the call, which must be idempotent, because a failure or a crash repeats it for the whole list. */
        void handle(List<Received<T>> events) throws Exception;
    }
}
