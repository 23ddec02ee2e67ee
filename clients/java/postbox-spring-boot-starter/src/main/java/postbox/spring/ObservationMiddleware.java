package postbox.spring;

import io.micrometer.common.KeyValue;
import io.micrometer.observation.Observation;
import io.micrometer.observation.ObservationRegistry;
import io.micrometer.observation.transport.ReceiverContext;
import java.sql.Connection;
import java.util.List;
import postbox.Message;
import postbox.internal.Telemetry;
import postbox.internal.Throwables;

/** Reports each handler call to Micrometer, which makes a timer of it, and a consumer span if tracing is set up. */
record ObservationMiddleware(ObservationRegistry registry) implements Telemetry {
    @Override
    public void around(Connection tx, Message message, Next next) throws Exception {
        aroundWithoutTransaction(message, next);
    }

    @Override
    public void aroundWithoutTransaction(Message message, Next next) throws Exception {
        ReceiverContext<Message> context = new ReceiverContext<>((carrier, name) -> carrier.headers().get(name));
        context.setCarrier(message);

        observe(message.consumer(), context, KeyValue.of("messaging.message.id", message.eventId()), next);
    }

    /** The carrier has no headers, so that the span continues no single event's trace. */
    @Override
    public void aroundBatch(List<Message> messages, Next next) throws Exception {
        ReceiverContext<List<Message>> context = new ReceiverContext<>((_, _) -> null);
        context.setCarrier(messages);

        KeyValue count = KeyValue.of("messaging.batch.message_count", Integer.toString(messages.size()));
        observe(messages.getFirst().consumer(), context, count, next);
    }

    private void observe(String consumer, ReceiverContext<?> context, KeyValue detail, Next next) throws Exception {
        Observation observation = Observation.createNotStarted("messaging.process.duration", () -> context, registry)
            .contextualName("process " + consumer)
            .lowCardinalityKeyValue("messaging.system", "postbox")
            .lowCardinalityKeyValue("messaging.operation.name", "process")
            .lowCardinalityKeyValue("messaging.consumer.group.name", consumer)
            .lowCardinalityKeyValue("error.type", "none") // Prometheus needs the same labels on every series
            .highCardinalityKeyValue(detail)
            .start();

        Observation.Scope scope = observation.openScope();
        try (scope) {
            next.run();
        } catch (Throwable error) {
            observation.lowCardinalityKeyValue("error.type", error.getClass().getName());
            observation.error(Throwables.printable(error));
            throw error;
        } finally {
            observation.stop();
        }
    }
}
