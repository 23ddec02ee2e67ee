package postbox.spring;

import io.micrometer.observation.Observation;
import io.micrometer.observation.ObservationRegistry;
import io.micrometer.observation.transport.ReceiverContext;
import java.sql.Connection;
import postbox.Message;
import postbox.Middleware;
import postbox.internal.Throwables;

/** Reports each handler call to Micrometer, which makes a timer of it, and a consumer span if tracing is set up. */
record ObservationMiddleware(ObservationRegistry registry) implements Middleware {
    @Override
    public void around(Connection tx, Message message, Next next) throws Exception {
        aroundWithoutTransaction(message, next);
    }

    @Override
    public void aroundWithoutTransaction(Message message, Next next) throws Exception {
        ReceiverContext<Message> context = new ReceiverContext<>((carrier, name) -> carrier.headers().get(name));
        context.setCarrier(message);

        Observation observation = Observation.createNotStarted("messaging.process.duration", () -> context, registry)
            .contextualName("process " + message.consumer())
            .lowCardinalityKeyValue("messaging.system", "postbox")
            .lowCardinalityKeyValue("messaging.operation.name", "process")
            .lowCardinalityKeyValue("messaging.consumer.group.name", message.consumer())
            .lowCardinalityKeyValue("error.type", "none") // Prometheus needs the same labels on every series
            .highCardinalityKeyValue("messaging.message.id", message.eventId())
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
