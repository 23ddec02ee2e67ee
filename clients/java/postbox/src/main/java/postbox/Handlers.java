package postbox;

import java.sql.Connection;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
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
    private final Map<EventKey, MessageHandler> byKey;
    /** Null if there is none. */
    private final MessageHandler fallback;
    /** Null unless the consumer's only handler takes a list. */
    private final ListHandler<?> list;
    private final List<Middleware> middleware;

    private Handlers(
            Map<EventKey, MessageHandler> byKey, MessageHandler fallback, ListHandler<?> list,
            List<Middleware> middleware) {
        if (list != null) {
            requireAlone(byKey.isEmpty() && fallback == null);
            middleware.forEach(ListHandler::requireTelemetry);
        }

        this.byKey = byKey;
        this.fallback = fallback;
        this.list = list;
        this.middleware = middleware;
    }

    /** Returns an instance without any handler. */
    public static Handlers create() {
        return new Handlers(Map.of(), null, null, List.of());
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
        EventKey key = new EventKey(eventType, schemaVersion);
        Map<EventKey, MessageHandler> copy = new HashMap<>(byKey);
        if (copy.put(key, Objects.requireNonNull(handler)) != null) {
            throw new IllegalArgumentException(key + " already has a handler");
        }
        return new Handlers(copy, fallback, list, middleware);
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
        return new Handlers(byKey, Objects.requireNonNull(handler), list, middleware);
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

    /**
     * Adds a handler that takes a list of the events that are ready, up to {@link EventConsumer#batch}. It must be the
     * consumer's only handler. The only middleware that can wrap it is {@link OpenTelemetryMiddleware}.
     *
     * <pre>{@code
     * Handlers handlers = Handlers.create().onBatch(OrderPlaced.class, (tx, orders) -> billAll(tx, orders));
     * }</pre>
     *
     * @param record an {@link EventType} record, or a sealed interface, which stands for all records that it permits
     * @throws IllegalArgumentException if the class is no event, or if there is another handler or other middleware
     */
    public <T> Handlers onBatch(Class<T> record, BatchHandler<T> handler) {
        return onBatch(BatchTypes.of(record), handler);
    }

    /** Adds a handler that takes a list of events with any payload. */
    public Handlers onBatch(String eventType, int schemaVersion, BatchHandler<Message> handler) {
        return onBatch(BatchTypes.of(eventType, schemaVersion), handler);
    }

    /** Adds a handler that takes a list of events of several types. */
    public <T> Handlers onBatch(BatchTypes<T> types, BatchHandler<T> handler) {
        return with(new ListHandler<>(types, Objects.requireNonNull(handler), true));
    }

    /**
     * Adds a handler that takes a list, and holds no connection while it runs. A failure or a crash repeats the calls
     * for the whole list, so use it only for a bulk call that is idempotent. The rules of
     * {@link #onBatch(Class, BatchHandler)} apply.
     */
    public <T> Handlers onBatchWithoutTransaction(Class<T> record, BatchHandler.WithoutTransaction<T> handler) {
        return onBatchWithoutTransaction(BatchTypes.of(record), handler);
    }

    /** Adds a handler without a transaction that takes a list of events with any payload. */
    public Handlers onBatchWithoutTransaction(
            String eventType, int schemaVersion, BatchHandler.WithoutTransaction<Message> handler) {
        return onBatchWithoutTransaction(BatchTypes.of(eventType, schemaVersion), handler);
    }

    /** Adds a handler without a transaction that takes a list of events of several types. */
    public <T> Handlers onBatchWithoutTransaction(BatchTypes<T> types, BatchHandler.WithoutTransaction<T> handler) {
        Objects.requireNonNull(handler);
        return with(new ListHandler<>(types, (_, events) -> handler.handle(events), false));
    }

    /**
     * Adds middleware around all handlers. The first one added is the outermost.
     *
     * @throws IllegalArgumentException if the handler takes a list, unless this is {@link OpenTelemetryMiddleware}
     */
    public Handlers use(Middleware inner) {
        List<Middleware> copy = new ArrayList<>(middleware);
        copy.add(Objects.requireNonNull(inner));
        return new Handlers(byKey, fallback, list, copy);
    }

    /** Returns the sorted types that have a handler, or null if a fallback takes all types. */
    List<String> eventTypes() {
        return fallback == null ? keys().stream().map(EventKey::eventType).distinct().sorted().toList() : null;
    }

    boolean takesList() {
        return list != null;
    }

    /** Whether a handler of single events has no transaction, which rules out a batch. */
    boolean forbidsBatch() {
        return fallback instanceof External || byKey.values().stream().anyMatch(External.class::isInstance);
    }

    boolean hasAnyWithTransaction() {
        if (takesList()) {
            return list.hasTransaction();
        }

        boolean isFallbackTransactional = fallback != null && !(fallback instanceof External);
        return isFallbackTransactional || !byKey.values().stream().allMatch(External.class::isInstance);
    }

    boolean needsTransaction(Message message) {
        return takesList() ? list.hasTransaction() : !(find(message) instanceof External);
    }

    boolean takes(String eventType) {
        return fallback != null || handlesType(eventType);
    }

    /** Divides events into the arguments of {@link #dispatch}: one list of all events, or one list for each event. */
    List<List<Message>> calls(List<Message> messages) {
        return takesList() && !messages.isEmpty() ? List.of(messages) : messages.stream().map(List::of).toList();
    }

    /** Makes one handler call. Unless the handler takes a list, there must be exactly one event. */
    void dispatch(Connection tx, List<Message> call) throws Exception {
        if (takesList()) {
            list.dispatch(tx, call, middleware);
        } else {
            dispatchOne(tx, call.getFirst());
        }
    }

    private Handlers with(ListHandler<?> handler) {
        requireAlone(list == null);
        return new Handlers(byKey, fallback, handler, middleware);
    }

    private static void requireAlone(boolean isAlone) {
        if (!isAlone) {
            throw new IllegalArgumentException("a handler that takes a list must be its consumer's only handler; "
                + "hint: name all types in that handler, or give the other handler a consumer of its own");
        }
    }

    /** Runs the event's handler in the event's trace, and with its correlation id. */
    private void dispatchOne(Connection tx, Message message) throws Exception {
        MessageHandler handler = find(message);
        if (handler == null) {
            throw new Unhandled(EventKey.of(message));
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
        EventKey key = EventKey.of(message);
        return byKey.containsKey(key) || handlesType(key.eventType()) ? byKey.get(key) : fallback;
    }

    private boolean handlesType(String eventType) {
        return keys().stream().anyMatch(key -> key.eventType().equals(eventType));
    }

    private Set<EventKey> keys() {
        return takesList() ? list.types().keys() : byKey.keySet();
    }

    /** No handler takes the event's type and version. */
    static final class Unhandled extends IllegalStateException {
        private static final long serialVersionUID = 1L;

        Unhandled(EventKey key) {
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
}
