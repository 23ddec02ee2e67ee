package postbox;

import java.sql.Connection;

/** Applies one event with any payload. See {@link Handlers}. */
@FunctionalInterface
public interface MessageHandler {
    /** Applies the event, under the rules of {@link Handler#handle}. */
    void handle(Connection tx, Message message) throws Exception;
}
