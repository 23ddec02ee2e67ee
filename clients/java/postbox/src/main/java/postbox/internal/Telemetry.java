package postbox.internal;

import java.util.List;
import postbox.Message;
import postbox.Middleware;

/** postbox's own middleware for spans and metrics. No other middleware may wrap a handler that takes a list. */
public interface Telemetry extends Middleware {
    /** Observes the call for a list. It runs {@code next} once, and passes its exception on. */
    void aroundBatch(List<Message> messages, Next next) throws Exception;
}
