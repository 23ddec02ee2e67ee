package postbox;

import java.sql.Connection;

/**
 * Wraps each handler call, inside its transaction. Add it with {@link Handlers#use}, or as a Spring bean. A consumer
 * whose handler takes a list refuses it.
 */
@FunctionalInterface
public interface Middleware {
    /**
     * Calls {@code next} on this thread to run the handler. If it returns without doing so, the event counts as
     * applied. It may replace the handler's exception with another, but cannot turn a failure into a success.
     */
    void around(Connection tx, Message message, Next next) throws Exception;

    /** Takes the place of {@link #around} for a handler without a transaction. By default it only runs the handler. */
    default void aroundWithoutTransaction(Message message, Next next) throws Exception {
        next.run();
    }

    /** The remaining middleware and the handler. */
    @FunctionalInterface
    interface Next {
        /**
         * Runs them, and throws whatever they throw.
         *
         * @throws IllegalStateException at a second call, which would repeat the handler's writes
         */
        void run() throws Exception;
    }
}
