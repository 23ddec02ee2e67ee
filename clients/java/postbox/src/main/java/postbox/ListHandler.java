package postbox;

import java.sql.Connection;
import java.util.List;
import postbox.internal.Telemetry;

/** A consumer's handler that takes a list, with its types. {@link Handlers} holds it in place of all other handlers. */
record ListHandler<T>(BatchTypes<T> types, BatchHandler<T> handler, boolean hasTransaction) {
    ListHandler {
        if (types.keys().isEmpty()) {
            throw new IllegalArgumentException("the handler has no event type; hint: name at least one");
        }
    }

    /** Returns the middleware as telemetry, and refuses any other. */
    static Telemetry requireTelemetry(Middleware middleware) {
        if (middleware instanceof Telemetry telemetry) {
            return telemetry;
        }
        throw new IllegalArgumentException("the middleware " + middleware.getClass().getName()
            + " wraps the call for one event, but the handler takes a list; hint: move its work into the handler");
    }

    /** Decodes all events, and then calls the handler. No event's trace or correlation id applies to that call. */
    void dispatch(Connection tx, List<Message> messages, List<Middleware> middleware) throws Exception {
        Middleware.Next call = () -> handler.handle(tx, messages.stream().map(types::decode).toList());
        Correlation.call(null, () -> {
            observe(messages, middleware, call);
            return null;
        });
    }

    /** Runs the call inside the telemetry, of which the first is the outermost. */
    private static void observe(List<Message> messages, List<Middleware> middleware, Middleware.Next call)
            throws Exception {
        if (middleware.isEmpty()) {
            call.run();
            return;
        }

        Runnable linkNewSpan = Tracing.linker(messages);
        requireTelemetry(middleware.getFirst()).aroundBatch(messages, () -> {
            linkNewSpan.run();
            observe(messages, middleware.subList(1, middleware.size()), call);
        });
    }
}
