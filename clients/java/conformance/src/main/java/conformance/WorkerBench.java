package conformance;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.util.Collections;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicInteger;
import postbox.EventType;
import postbox.Handlers;
import postbox.Postbox;
import postbox.Received;

/**
 * Runs one contender of {@code cargo x bench workers}, and prints its rate and the process's CPU time for each event.
 * The arguments are {@code MODE URL EVENTS BYTES}.
 */
public final class WorkerBench {
    private static final int HANDLERS = 16;

    private final HikariDataSource pool;
    private final int events;
    private int written;
    /** Taken after the first third of the events, during which the JIT compiler does most of its work. */
    private Sample first;
    private Sample last;

    private WorkerBench(HikariDataSource pool, int events) {
        this.pool = pool;
        this.events = events;
    }

    public static void main(String[] args) throws Exception {
        try (HikariDataSource pool = Databases.pool(args[1], false)) {
            // The manual advises one connection more than the concurrency. HikariCP keeps a pool full by default.
            pool.setMaximumPoolSize(HANDLERS + 1);
            pool.setMinimumIdle(HANDLERS + 1);

            WorkerBench bench = new WorkerBench(pool, Integer.parseInt(args[2]));
            bench.run(args[0], Integer.parseInt(args[3]));
            bench.checkEffects();
            System.out.println(Wire.JSON.writeValueAsString(bench.result()));
        }
    }

    private void run(String mode, int bytes) throws Exception {
        Handlers none = Handlers.create();
        switch (mode) {
            case "postbox" -> drain(none.on(Order.class, (tx, _, message) -> insert(tx, message.eventId())));
            case "postbox-list" -> drain(none.onBatch(Order.class, this::insertAll));
            case "bare" -> runBare(bytes);
            default -> throw new IllegalArgumentException(
                "the mode " + mode + " is unknown; hint: use postbox, postbox-list or bare");
        }
    }

    private void drain(Handlers handlers) throws SQLException, InterruptedException {
        Postbox.create().consumer(pool, "billing", handlers).concurrency(HANDLERS).runUntilEmpty();
    }

    /** Runs the handlers' transactions without any queue. */
    private void runBare(int bytes) throws Exception {
        byte[] random = new byte[bytes / 2];
        ThreadLocalRandom.current().nextBytes(random);
        byte[] payload = ("{\"text\":\"" + HexFormat.of().formatHex(random) + "\"}").getBytes(UTF_8);

        AtomicInteger taken = new AtomicInteger();
        Callable<Void> loop = () -> {
            try (Connection tx = pool.getConnection()) {
                tx.setAutoCommit(false);
                for (int number = taken.getAndIncrement(); number < events; number = taken.getAndIncrement()) {
                    Wire.JSON.readValue(payload, Order.class);
                    insert(tx, new UUID(0, number).toString());
                    tx.commit();
                }
            }
            return null;
        };

        try (ExecutorService threads = Executors.newFixedThreadPool(HANDLERS)) {
            for (Future<Void> handler : threads.invokeAll(Collections.nCopies(HANDLERS, loop))) {
                handler.get();
            }
        }
    }

    private void insert(Connection tx, String eventId) throws SQLException {
        try (PreparedStatement statement = tx.prepareStatement("INSERT INTO effect VALUES (?)")) {
            statement.setString(1, eventId);
            count(statement.executeUpdate());
        }
    }

    private void insertAll(Connection tx, List<Received<Order>> orders) throws SQLException {
        String[] ids = orders.stream().map(order -> order.message().eventId()).toArray(String[]::new);
        try (PreparedStatement statement = tx.prepareStatement("INSERT INTO effect SELECT unnest(?::text[])")) {
            statement.setObject(1, ids);
            count(statement.executeUpdate());
        }
    }

    private synchronized void count(int rows) {
        written += rows;
        if (first == null && written >= events / 3) {
            first = Sample.take(written);
        }
        if (written == events) {
            last = Sample.take(written);
        }
    }

    private void checkEffects() throws SQLException {
        try (Connection connection = pool.getConnection(); Statement statement = connection.createStatement()) {
            ResultSet counts = statement.executeQuery("SELECT count(*), count(DISTINCT event) FROM effect");
            counts.next();

            long effects = counts.getLong(1);
            long distinct = counts.getLong(2);
            if (effects != events || distinct != events) {
                throw new IllegalStateException(distinct + " of " + events + " events had " + effects + " effects");
            }
        }
    }

    private synchronized Map<String, Number> result() {
        int measured = last.written() - first.written();
        if (measured == 0) {
            throw new IllegalStateException("all " + events + " events were in the warm-up; hint: use more events");
        }

        double seconds = (last.nanos() - first.nanos()) / 1e9;
        double cpuMicros = last.cpu().minus(first.cpu()).toNanos() / 1e3;
        return Map.of("rate", Math.round(measured / seconds), "cpu_us", Math.round(10 * cpuMicros / measured) / 10.0);
    }

    @EventType(name = "order", aggregate = "order")
    record Order(String text) {}

    private record Sample(int written, long nanos, Duration cpu) {
        static Sample take(int written) {
            Duration cpu = ProcessHandle.current().info().totalCpuDuration().orElseThrow();
            return new Sample(written, System.nanoTime(), cpu);
        }
    }
}
