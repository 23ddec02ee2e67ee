package postbox;

import java.sql.Connection;
import java.util.HashMap;
import java.util.Map;
import java.util.Objects;

/**
 * A consumer's handlers, by event type and schema version. An event without a handler fails and becomes dead. Each
 * method returns a copy.
 *
 * <pre>{@code
 * Handlers handlers = Handlers.create().on(OrderPlaced.class, (tx, order, message) -> bill(tx, order));
 * }</pre>
 */
public final class Handlers {
    private final Map<Key, MessageHandler> byKey;
    /** Null if there is none. */
    private final MessageHandler fallback;

    private Handlers(Map<Key, MessageHandler> byKey, MessageHandler fallback) {
        this.byKey = byKey;
        this.fallback = fallback;
    }

    /** Returns an instance without any handler. */
    public static Handlers create() {
        return new Handlers(Map.of(), null);
    }

    /**
     * Adds the handler of an {@link EventType} record. A payload that does not fit the record fails the event.
     *
     * @throws IllegalArgumentException if the class is no event, or its type and version already have a handler
     */
    public <T> Handlers on(Class<T> record, Handler<? super T> handler) {
        EventType type = EventClasses.typeOf(record);
        return on(type.name(), type.version(), (tx, message) -> handler.handle(tx, message.json(record), message));
    }

    /**
     * Adds a handler that takes any payload.
     *
     * @throws IllegalArgumentException if the type and version already have a handler
     */
    public Handlers on(String eventType, int schemaVersion, MessageHandler handler) {
        Key key = new Key(eventType, schemaVersion);
        Map<Key, MessageHandler> copy = new HashMap<>(byKey);
        if (copy.put(key, Objects.requireNonNull(handler)) != null) {
            throw new IllegalArgumentException(key + " already has a handler");
        }
        return new Handlers(copy, fallback);
    }

    /**
     * Adds the handler of all other event types. If it returns, the event counts as applied. An unknown version of a
     * type that has a handler still fails.
     *
     * @throws IllegalArgumentException if there already is one
     */
    public Handlers fallback(MessageHandler handler) {
        if (fallback != null) {
            throw new IllegalArgumentException("there already is a fallback handler");
        }
        return new Handlers(byKey, Objects.requireNonNull(handler));
    }

    /** Runs the event's handler in the event's trace, and with its correlation id. */
    void dispatch(Connection tx, Message message) throws Exception {
        Key key = new Key(message.eventType(), message.schemaVersion());
        MessageHandler handler = byKey.containsKey(key) || handlesType(key.eventType()) ? byKey.get(key) : fallback;
        if (handler == null) {
            throw new IllegalStateException("there is no handler for " + key + "; hint: add one, and retry the event");
        }
        Runnable leaveTrace = Tracing.enter(message.headers());
        try {
            Correlation.call(message.headers().get(Correlation.HEADER), () -> {
                handler.handle(tx, message);
                return null;
            });
        } finally {
            leaveTrace.run();
        }
    }

    private boolean handlesType(String eventType) {
        return byKey.keySet().stream().anyMatch(key -> key.eventType().equals(eventType));
    }

    private record Key(String eventType, int schemaVersion) {
        @Override
        public String toString() {
            return "event type \"" + eventType + "\" version " + schemaVersion;
        }
    }
}
