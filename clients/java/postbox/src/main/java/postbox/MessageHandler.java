package postbox;

import java.sql.Connection;

/** Applies one event with any payload. See {@link Handlers}. */
@FunctionalInterface
public interface MessageHandler {
    /** Applies the event, under the rules of {@link Handler#handle}. */
    void handle(Connection tx, Message message) throws Exception;

    /** Makes an external call for an event with any payload. */
    @FunctionalInterface
    interface WithoutTransaction {
        /** Runs under the rules of {@link Handler.WithoutTransaction#handle}. */
        void handle(Message message) throws Exception;
    }
}
