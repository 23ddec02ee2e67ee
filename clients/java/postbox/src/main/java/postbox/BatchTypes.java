package postbox;

import java.util.HashMap;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.function.Function;

/**
 * The event types of a {@link BatchHandler} that takes several. An instance is immutable.
 *
 * <pre>{@code
 * BatchTypes<OrderEvent> typed = BatchTypes.of(OrderPlaced.class, OrderPaid.class);
 * BatchTypes<Object> mixed = typed.and("order.deleted", 1);
 * }</pre>
 *
 * @param <T> the type of {@link Received#event}
 */
public final class BatchTypes<T> {
    private final Map<EventKey, Function<Message, ? extends T>> decoders = new HashMap<>();

    private BatchTypes() {}

    /**
     * Names {@link EventType} records. A sealed interface stands for all records that it permits.
     *
     * @throws IllegalArgumentException if a class is no event, or if a type and version are named twice
     */
    @SafeVarargs
    public static <T> BatchTypes<T> of(Class<? extends T>... records) {
        BatchTypes<T> types = new BatchTypes<>();
        for (Class<? extends T> record : records) {
            for (Class<? extends T> event : EventClasses.eventsOf(record)) {
                EventType type = EventClasses.typeOf(event);
                types.add(type.name(), type.version(), message -> message.json(event));
            }
        }
        return types;
    }

    /** Names a type with any payload, whose {@link Received#event} is the {@link Message}. */
    public static BatchTypes<Message> of(String eventType, int schemaVersion) {
        BatchTypes<Message> types = new BatchTypes<>();
        types.add(eventType, schemaVersion, message -> message);
        return types;
    }

    /**
     * Returns a copy with a further type that has any payload. Its {@link Received#event} is the {@link Message}.
     *
     * @throws IllegalArgumentException if the type and version are already named
     */
    public BatchTypes<Object> and(String eventType, int schemaVersion) {
        BatchTypes<Object> types = new BatchTypes<>();
        types.decoders.putAll(decoders);
        types.add(eventType, schemaVersion, message -> message);
        return types;
    }

    Set<EventKey> keys() {
        return decoders.keySet();
    }

    /** Throws if the event's version is unknown, or if its payload does not fit. */
    Received<T> decode(Message message) {
        EventKey key = EventKey.of(message);
        Function<Message, ? extends T> decoder = decoders.get(key);
        if (decoder == null) {
            throw new Handlers.Unhandled(key);
        }
        return new Received<>(decoder.apply(message), message);
    }

    private void add(String eventType, int schemaVersion, Function<Message, ? extends T> decoder) {
        EventKey key = new EventKey(Objects.requireNonNull(eventType), schemaVersion);
        if (decoders.put(key, decoder) != null) {
            throw new IllegalArgumentException(key + " is named twice; hint: name each type and version once");
        }
    }
}
