package postbox;

import io.opentelemetry.api.trace.Span;
import io.opentelemetry.api.trace.SpanContext;
import io.opentelemetry.api.trace.propagation.W3CTraceContextPropagator;
import io.opentelemetry.context.Context;
import io.opentelemetry.context.propagation.TextMapGetter;
import java.util.List;
import java.util.Map;
import java.util.function.Supplier;

/** Carries the W3C trace context in an event's headers, if the application has OpenTelemetry. */
final class Tracing {
    private Tracing() {}

    /** An event with its own {@code traceparent} must not get the {@code tracestate} of another trace. */
    static void inject(Map<String, String> headers) {
        if (OptionalClasses.OPENTELEMETRY && !headers.containsKey("traceparent")) {
            OpenTelemetry.inject(headers);
        }
    }

    /** Makes the event's trace the current one, and returns the action that ends this. */
    static Runnable enter(Map<String, String> headers) {
        return OptionalClasses.OPENTELEMETRY ? OpenTelemetry.enter(headers) : () -> {};
    }

    /**
     * Returns an action that links the current span to each event's trace, if that span has begun since this call.
     * Micrometer's observations cannot name links when they begin a span.
     */
    static Runnable linker(List<Message> messages) {
        return OptionalClasses.OPENTELEMETRY ? OpenTelemetry.linker(messages) : () -> {};
    }

    /** Returns a function that makes this thread's context the current one, and returns the action that ends this. */
    static Supplier<Runnable> capture() {
        return OptionalClasses.OPENTELEMETRY ? OpenTelemetry.capture() : () -> () -> {};
    }

    /** A class of its own, so that the JVM loads it only if OpenTelemetry is present. */
    private static final class OpenTelemetry implements TextMapGetter<Map<String, String>> {
        static void inject(Map<String, String> headers) {
            W3CTraceContextPropagator.getInstance().inject(Context.current(), headers, Map::putIfAbsent);
        }

        static Runnable enter(Map<String, String> headers) {
            return extract(Context.current(), headers).makeCurrent()::close;
        }

        static Runnable linker(List<Message> messages) {
            Span outer = Span.current();
            return () -> {
                Span span = Span.current();
                if (span.isRecording() && !span.getSpanContext().equals(outer.getSpanContext())) {
                    messages.stream()
                        .map(message -> Span.fromContext(extract(Context.root(), message.headers())).getSpanContext())
                        .filter(SpanContext::isValid)
                        .forEach(span::addLink);
                }
            };
        }

        static Supplier<Runnable> capture() {
            Context context = Context.current();
            return () -> context.makeCurrent()::close;
        }

        private static Context extract(Context base, Map<String, String> headers) {
            return W3CTraceContextPropagator.getInstance().extract(base, headers, new OpenTelemetry());
        }

        @Override
        @SuppressWarnings("deprecation") // applications may have an older OpenTelemetry, in which it is abstract
        public Iterable<String> keys(Map<String, String> headers) {
            return headers.keySet();
        }

        @Override
        public String get(Map<String, String> headers, String name) {
            return headers.get(name);
        }
    }
}
