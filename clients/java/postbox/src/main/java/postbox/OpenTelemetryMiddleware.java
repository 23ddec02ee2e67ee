package postbox;

import io.opentelemetry.api.OpenTelemetry;
import io.opentelemetry.api.common.Attributes;
import io.opentelemetry.api.common.AttributesBuilder;
import io.opentelemetry.api.metrics.DoubleHistogram;
import io.opentelemetry.api.trace.Span;
import io.opentelemetry.api.trace.SpanKind;
import io.opentelemetry.api.trace.StatusCode;
import io.opentelemetry.api.trace.Tracer;
import io.opentelemetry.context.Scope;
import java.sql.Connection;
import java.util.List;
import postbox.internal.Telemetry;
import postbox.internal.Throwables;

/**
 * Records a consumer span in each event's trace, and the histogram {@code messaging.process.duration} in seconds. The
 * call of a {@link BatchHandler} has one span, which links to the trace of each event.
 */
public final class OpenTelemetryMiddleware implements Telemetry {
    /** From OpenTelemetry's conventions for messaging. The SDK's default suits milliseconds. */
    private static final List<Double> BUCKETS =
        List.of(0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0);

    private final Tracer tracer;
    private final DoubleHistogram durations;

    /** Takes the application's instance, such as {@code GlobalOpenTelemetry.get()}. */
    public OpenTelemetryMiddleware(OpenTelemetry telemetry) {
        tracer = telemetry.getTracer("postbox");
        durations = telemetry.getMeter("postbox").histogramBuilder("messaging.process.duration")
            .setDescription("Duration of processing operation.")
            .setUnit("s")
            .setExplicitBucketBoundariesAdvice(BUCKETS)
            .build();
    }

    @Override
    public void around(Connection tx, Message message, Next next) throws Exception {
        aroundWithoutTransaction(message, next);
    }

    @Override
    public void aroundWithoutTransaction(Message message, Next next) throws Exception {
        observe(message.consumer(), Attributes.builder().put("messaging.message.id", message.eventId()), next);
    }

    @Override
    public void aroundBatch(List<Message> messages, Next next) throws Exception {
        AttributesBuilder count = Attributes.builder().put("messaging.batch.message_count", messages.size());
        observe(messages.getFirst().consumer(), count, next);
    }

    /** Only the span gets the details, because a metric's attributes must be bounded. */
    private void observe(String consumer, AttributesBuilder details, Next next) throws Exception {
        AttributesBuilder attributes = Attributes.builder()
            .put("messaging.system", "postbox")
            .put("messaging.operation.name", "process")
            .put("messaging.consumer.group.name", consumer);
        Span span = tracer.spanBuilder("process " + consumer)
            .setSpanKind(SpanKind.CONSUMER)
            .setAllAttributes(attributes.build())
            .setAllAttributes(details.build())
            .startSpan();

        Stopwatch handling = Stopwatch.start();
        Scope scope = span.makeCurrent();
        try (scope) {
            next.run();
        } catch (Throwable error) {
            attributes.put("error.type", error.getClass().getName());
            span.setAllAttributes(attributes.build()).setStatus(StatusCode.ERROR);
            span.recordException(Throwables.printable(error));
            throw error;
        } finally {
            durations.record(handling.elapsed().toNanos() / 1e9, attributes.build());
            span.end();
        }
    }
}
