package postbox;

import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.HashMap;
import java.util.HashSet;
import java.util.IdentityHashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.function.Predicate;

/**
 * Runs the events that a test publishes through its consumers' handlers, on the calling thread. It needs only the
 * privilege {@code SELECT} on the outbox, and keeps its state in memory. Create it before the test publishes.
 *
 * <pre>{@code
 * TestRelay relay = new TestRelay(tx, postbox.consumer(dataSource, "billing", handlers));
 * postbox.publish(tx, new OrderPlaced(42, 10));
 * relay.drain();
 * }</pre>
 */
public final class TestRelay {
    /** More events in one call mean that handlers publish in a cycle. */
    private static final int EVENTS_MAX = 10_000;
    private static final String EVENTS = """
        SELECT id, event_id, event_type, aggregate_type, aggregate_id, aggregate_seq, schema_version, content_type,
          headers, coalesce(%s, payload_binary) AS payload, %s AS created_us, %s AS delay_ms
        FROM %s
        WHERE id > ?
        ORDER BY id""";

    /** Null if the workers' own transactions are used. */
    private final Connection connection;
    private final List<WorkerSettings> workers;
    private final Postbox postbox;
    private final long startId;
    /** The clock's value when each event was first read. */
    private final Map<String, Duration> publishedAt = new HashMap<>();
    /** The ids of the events that each worker has applied. */
    private final Map<WorkerSettings, Set<String>> applied = new IdentityHashMap<>();
    /** The ids of the events that all workers are through with. */
    private final Set<String> finished = new HashSet<>();
    private Duration clock = Duration.ZERO;

    /** Reads committed events, and runs each handler in a transaction of its consumer. */
    public TestRelay(EventConsumer... consumers) throws SQLException {
        this(null, List.of(consumers));
    }

    /** Does everything on this connection: inside its transaction if it has one, and otherwise in new ones. */
    public TestRelay(Connection connection, EventConsumer... consumers) throws SQLException {
        this(Objects.requireNonNull(connection), List.of(consumers));
    }

    private TestRelay(Connection connection, List<EventConsumer> consumers) throws SQLException {
        if (consumers.isEmpty()) {
            throw new IllegalArgumentException("a test relay needs at least one consumer");
        }

        this.connection = connection;
        workers = consumers.stream().map(consumer -> consumer.settings(true)).toList();
        postbox = workers.getFirst().postbox();

        startId = inTransaction(workers.getFirst(), tx -> {
            String sql = "SELECT max(id) FROM " + postbox.dialect(tx).name("outbox");
            return Sql.query(tx, sql, row -> row.getLong(1)).getFirst();
        });
    }

    /**
     * Gives each new event to each consumer that has a handler for its type, in order, until the handlers publish no
     * more. Returns those events, including any that no consumer takes. A {@link BatchHandler} gets the due events
     * together, in lists of up to {@link EventConsumer#batch}.
     *
     * @throws IllegalStateException after 10,000 events
     * @throws Exception whatever a handler throws. Its writes are undone, and the next call runs it again.
     */
    public List<Message> drain() throws Exception {
        List<Message> drained = new ArrayList<>();
        List<Row> rows = read(startId);

        while (!rows.isEmpty()) {
            List<Message> due = due(rows);
            for (int index = 0; index < due.size(); index++) {
                Message message = due.get(index);
                deliverFirst(due.subList(index, due.size()));
                finished.add(message.eventId());
                drained.add(message);

                if (drained.size() > EVENTS_MAX) {
                    throw new IllegalStateException("there are more than " + EVENTS_MAX + " events; hint: look for a "
                        + "cycle of handlers that publishes " + message.eventType());
                }
            }
            rows = read(rows.getLast().id());
        }
        return drained;
    }

    /** Moves this relay's clock, so that the next {@link #drain} runs the delayed events that are due by then. */
    public void advance(Duration time) throws SQLException {
        if (time.isNegative()) {
            throw new IllegalArgumentException("the time is " + time + ", but must not be negative");
        }

        read(startId); // the delays of the events so far count from the old time
        clock = clock.plus(time);
    }

    /** Returns the unfinished events that are due, in order, and each event id once. */
    private List<Message> due(List<Row> rows) {
        Map<String, Message> byId = new LinkedHashMap<>();
        for (Row row : rows.stream().sorted(Comparator.comparing(Row::dueAt)).toList()) {
            String eventId = row.message().eventId();
            if (row.dueAt().compareTo(clock) <= 0 && !finished.contains(eventId)) {
                byId.putIfAbsent(eventId, row.message());
            }
        }
        return List.copyOf(byId.values());
    }

    /** Gives the first event to each worker that still needs it. A list is filled with the events behind it. */
    private void deliverFirst(List<Message> due) throws Exception {
        for (WorkerSettings worker : workers) {
            Set<String> done = applied.computeIfAbsent(worker, _ -> new HashSet<>());
            Predicate<Message> isNeeded =
                message -> !done.contains(message.eventId()) && worker.handlers().takes(message.eventType());
            if (!isNeeded.test(due.getFirst())) {
                continue;
            }

            List<Message> call = due.stream()
                .filter(isNeeded)
                .limit(worker.handlers().takesList() ? worker.batch() : 1)
                .map(message -> message.of(worker.consumer()))
                .toList();
            handle(worker, call);
            call.forEach(message -> done.add(message.eventId()));
        }
    }

    private void handle(WorkerSettings worker, List<Message> call) throws Exception {
        Transactions.Work<Void, Exception> handler = tx -> {
            worker.handlers().dispatch(tx, call);
            return null;
        };
        if (!worker.handlers().needsTransaction(call.getFirst())) {
            handler.run(null);
            return;
        }

        inTransaction(worker, tx -> {
            PostboxTester.lendInSavepoint(tx, lent -> worker.runHandler(lent, handler));
            return null;
        });
    }

    private List<Row> read(long afterId) throws SQLException {
        return inTransaction(workers.getFirst(), tx -> Sql.query(tx, query(postbox.dialect(tx)), row -> {
            Message message = Message.readPublished(row, postbox.json);
            Duration published = publishedAt.computeIfAbsent(message.eventId(), _ -> clock);
            return new Row(row.getLong("id"), message, published.plusMillis(Math.max(0, row.getLong("delay_ms"))));
        }, afterId));
    }

    private static String query(Dialect dialect) {
        String table = dialect.name("outbox");
        return switch (dialect) {
            case PostgresDialect _ -> EVENTS.formatted("convert_to(payload::text, 'UTF8')",
                "(extract(epoch FROM created_at) * 1000000)::int8",
                "floor(extract(epoch FROM available_at - statement_timestamp()) * 1000)::int8", table);
            case MySqlDialect _ -> EVENTS.formatted("CAST(payload AS BINARY)",
                "timestampdiff(MICROSECOND, '1970-01-01 00:00:00', created_at)",
                "timestampdiff(MICROSECOND, utc_timestamp(6), available_at) DIV 1000", table);
            case SqliteDialect _ -> EVENTS.formatted("CAST(payload AS BLOB)",
                "created_at * 1000",
                "available_at - CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER)", table);
        };
    }

    private <T, E extends Exception> T inTransaction(WorkerSettings worker, Transactions.Work<T, E> work)
            throws SQLException, E {
        if (connection == null) {
            return worker.transactions().run(work);
        }
        return connection.getAutoCommit() ? JdbcTransactions.run(connection, work) : work.run(connection);
    }

    private record Row(long id, Message message, Duration dueAt) {}
}
