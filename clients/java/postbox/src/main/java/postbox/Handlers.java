package postbox;

import java.sql.Connection;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicReference;

/**
 * A consumer's handlers, by event type and schema version. An {@link EventConsumer} ignores the event types without a
 * handler, and fails an unknown version of a handled type. Each method returns a copy.
 *
 * <pre>{@code
 * Handlers handlers = Handlers.create().on(OrderPlaced.class, (tx, order, message) -> bill(tx, order));
 * }</pre>
 */
public final class Handlers {
    private final Map<Key, MessageHandler> byKey;
    /** Null if there is none. */
    private final MessageHandler fallback;
    private final List<Middleware> middleware;

    private Handlers(Map<Key, MessageHandler> byKey, MessageHandler fallback, List<Middleware> middleware) {
        this.byKey = byKey;
        this.fallback = fallback;
        this.middleware = middleware;
    }

    /** Returns an instance without any handler. */
    public static Handlers create() {
        return new Handlers(Map.of(), null, List.of());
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
        return new Handlers(copy, fallback, middleware);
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
        return new Handlers(byKey, Objects.requireNonNull(handler), middleware);
    }

    /**
     * Adds a handler that holds no connection while it runs, for mail and other external calls. It runs at least once,
     * but a rebuild does not call it again for an applied event. Its consumer's batch must be 1.
     *
     * @throws IllegalArgumentException if the class is no event, or its type and version already have a handler
     */
    public <T> Handlers onWithoutTransaction(Class<T> record, Handler.WithoutTransaction<? super T> handler) {
        EventType type = EventClasses.typeOf(record);
        return on(type.name(), type.version(), new External(message -> handler.handle(message.json(record), message)));
    }

    /** Adds a handler without a transaction that takes any payload. */
    public Handlers onWithoutTransaction(
            String eventType, int schemaVersion, MessageHandler.WithoutTransaction handler) {
        return on(eventType, schemaVersion, new External(Objects.requireNonNull(handler)));
    }

    /** Adds a {@link #fallback} without a transaction. */
    public Handlers fallbackWithoutTransaction(MessageHandler.WithoutTransaction handler) {
        return fallback(new External(Objects.requireNonNull(handler)));
    }

    /** Adds middleware around all handlers. The first one added is the outermost. */
    public Handlers use(Middleware inner) {
        List<Middleware> copy = new ArrayList<>(middleware);
        copy.add(Objects.requireNonNull(inner));
        return new Handlers(byKey, fallback, copy);
    }

    /** Returns the sorted types that have a handler, or null if a fallback takes all types. */
    List<String> eventTypes() {
        return fallback == null ? byKey.keySet().stream().map(Key::eventType).distinct().sorted().toList() : null;
    }

    boolean hasAnyWithoutTransaction() {
        return fallback instanceof External || byKey.values().stream().anyMatch(External.class::isInstance);
    }

    boolean hasAnyWithTransaction() {
        boolean isFallbackTransactional = fallback != null && !(fallback instanceof External);
        return isFallbackTransactional || !byKey.values().stream().allMatch(External.class::isInstance);
    }

    boolean needsTransaction(Message message) {
        return !(find(message) instanceof External);
    }

    boolean takes(String eventType) {
        return fallback != null || handlesType(eventType);
    }

    /** Runs the event's handler in the event's trace, and with its correlation id. */
    void dispatch(Connection tx, Message message) throws Exception {
        MessageHandler handler = find(message);
        if (handler == null) {
            throw new Unhandled(new Key(message.eventType(), message.schemaVersion()));
        }

        Runnable leaveTrace = Tracing.enter(message.headers());
        try {
            Correlation.call(message.headers().get(Correlation.HEADER), () -> {
                runFrom(0, handler, tx, message);
                return null;
            });
        } finally {
            leaveTrace.run();
        }
    }

    /** Runs the middleware from this index on, and the handler inside it. */
    private void runFrom(int index, MessageHandler handler, Connection tx, Message message) throws Exception {
        if (index == middleware.size()) {
            handler.handle(tx, message);
            return;
        }

        AtomicBoolean hasStarted = new AtomicBoolean();
        AtomicBoolean hasReturned = new AtomicBoolean();
        AtomicReference<Exception> failure = new AtomicReference<>();
        Middleware.Next next = () -> {
            // A second run would repeat the writes of the first in the same transaction.
            if (hasStarted.getAndSet(true)) {
                throw new IllegalStateException("a middleware called next twice; "
                    + "hint: let the first call's exception propagate, and the consumer retries the event",
                    failure.get());
            }

            try {
                runFrom(index + 1, handler, tx, message);
            } catch (Exception error) {
                failure.set(error);
                throw error;
            }
            hasReturned.set(true);
        };

        if (handler instanceof External) {
            middleware.get(index).aroundWithoutTransaction(message, next);
        } else {
            middleware.get(index).around(tx, message, next);
        }

        if (hasStarted.get() && !hasReturned.get()) {
            throw new IllegalStateException("a middleware returned although its handler has not", failure.get());
        }
    }

    /** Returns null if there is none. */
    private MessageHandler find(Message message) {
        Key key = new Key(message.eventType(), message.schemaVersion());
        return byKey.containsKey(key) || handlesType(key.eventType()) ? byKey.get(key) : fallback;
    }

    private boolean handlesType(String eventType) {
        return byKey.keySet().stream().anyMatch(key -> key.eventType().equals(eventType));
    }

    /** No handler takes the event's type and version. */
    static final class Unhandled extends IllegalStateException {
        private static final long serialVersionUID = 1L;

        private Unhandled(Key key) {
            super("there is no handler for " + key
                + "; hint: add one for this version, and retry the event if it is dead");
        }
    }

    private record External(MessageHandler.WithoutTransaction handler) implements MessageHandler {
        @Override
        public void handle(Connection unused, Message message) throws Exception {
            handler.handle(message);
        }
    }

    private record Key(String eventType, int schemaVersion) {
        @Override
        public String toString() {
            return "event type \"" + eventType + "\" version " + schemaVersion;
        }
    }
}
