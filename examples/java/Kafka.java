import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.serialization.*;

/** Events that come from Kafka. */
final class Kafka {
    /** Gives the effect each event, for ever. What fails is tried again, and the next one waits for it. */
    static void consume(Orders.Effect effect) {
        var settings = Map.<String, Object>of(
            "bootstrap.servers", Orders.ENV.getOrDefault("KAFKA", "localhost:9092"),
            "group.id", Orders.ENV.getOrDefault("GROUP", "billing"),
            "auto.offset.reset", "earliest",
            "enable.auto.commit", false,
            "session.timeout.ms", 6000); // for so long after a crash nobody has the events of the dead process
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(Orders.ENV.getOrDefault("TOPIC", "order")));
            while (true) {
                for (var event : consumer.poll(Duration.ofSeconds(1))) {
                    var headers = new HashMap<String, String>();
                    event.headers().forEach(header -> headers.put(header.key(), header.value() == null ? null : new String(header.value())));
                    while (true) {
                        try {
                            effect.of(headers, event.value());
                            break;
                        } catch (Exception error) {
                            System.err.println("event " + headers.get("event_id") + " again in a second: " + error);
                            Thread.sleep(1000);
                        }
                    }
                }
                consumer.commitAsync(); // not waited for: if it is lost, the events come again
            }
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1); // events that nobody reads would pile up unseen
        }
    }
}
