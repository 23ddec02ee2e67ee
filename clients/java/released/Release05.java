package released;

import java.net.URI;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import javax.sql.DataSource;
import org.postgresql.ds.PGSimpleDataSource;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.annotation.Bean;
import org.springframework.jdbc.core.simple.JdbcClient;
import postbox.AggregateId;
import postbox.Correlation;
import postbox.Event;
import postbox.EventType;
import postbox.Handler;
import postbox.Handlers;
import postbox.Message;
import postbox.MessageHandler;
import postbox.Middleware;
import postbox.Postbox;
import postbox.RetryPolicy;
import postbox.TestRelay;
import postbox.Transactions;
import postbox.Worker;
import postbox.spring.PostboxHandler;
import postbox.spring.PostboxTemplate;
import postbox.spring.PostboxTestTemplate;
import postbox.spring.PostboxWorkers;

/**
 * A program written against what release 0.5.0 added (commit cefd6d5). Never edit this file. If it stops compiling or
 * passing, a change has broken users' programs. clients/README.md describes its database.
 */
@SuppressWarnings("deprecation")
final class Release05 {
    private static final Duration DEADLINE = Duration.ofMinutes(3); // long enough for a busy machine
    private static final Duration HOUR = Duration.ofHours(1);
    private static final String NOTES = "SELECT note FROM effects ORDER BY id";

    private static final DataSource DATABASE = database();
    private static final Transactions TRANSACTIONS = Transactions.of(DATABASE);
    private static final Postbox POSTBOX = Postbox.create().withStrict(true);

    @EventType(name = "order.placed", aggregate = "order")
    record OrderPlaced(@AggregateId long orderId, long total) {}

    /** The part of the program that uses the Spring Boot starter. */
    @EnableAutoConfiguration
    static class Shop {
        final Set<Integer> attempts = ConcurrentHashMap.newKeySet();

        @Autowired PostboxTemplate postbox;

        @Bean
        static DataSource dataSource() {
            return DATABASE;
        }

        @PostboxHandler(consumer = "parcels", withoutTransaction = true)
        public void ship(OrderPlaced order, Message message) {
            postbox.outsideTransaction(() -> attempts.add(message.attempts()));
            throw new IllegalStateException("the carrier is down");
        }
    }

    private Release05() {}

    public static void main(String[] args) throws Exception {
        expect(POSTBOX.isStrict(), true);

        relayInATest();
        spring();
        strictWorker();

        List<String> notes = texts(NOTES);
        expect(notes, List.of("billed 10, attempts 1", "reminded for req-1, attempts 0", "skipped order.archived"));
    }

    /** One worker's handler publishes a delayed event for the other. */
    private static void relayInATest() throws Exception {
        Event reminder = Event.of("order", "7", "order.reminded").withDelay(HOUR);
        Handlers shop = Handlers.create().on(OrderPlaced.class, (tx, order, message) -> POSTBOX.publish(tx, reminder));

        List<String> calls = new ArrayList<>();
        MessageHandler.WithoutTransaction remind = message -> calls.add("reminded " + message.aggregateId());
        Handlers mail = Handlers.create().use(noting(calls)).onWithoutTransaction("order.reminded", 1, remind);

        try (Connection tx = DATABASE.getConnection()) {
            tx.setAutoCommit(false);

            TestRelay relay = new TestRelay(tx, worker("shop", shop), worker("mail", mail).declare());
            POSTBOX.publish(tx, new OrderPlaced(7, 10));
            expect(drainedTypes(relay), List.of("order.placed"));

            relay.advance(HOUR);
            expect(drainedTypes(relay), List.of("order.reminded"));
            expect(calls, List.of("middleware", "reminded 7"));

            expect(drainedTypes(new TestRelay(worker("shop", shop))), List.of());
            tx.rollback();
        }
    }

    private static Middleware noting(List<String> calls) {
        return new Middleware() {
            @Override
            public void around(Connection tx, Message message, Middleware.Next next) throws Exception {
                next.run();
            }

            @Override
            public void aroundWithoutTransaction(Message message, Middleware.Next next) throws Exception {
                calls.add("middleware");
                next.run();
            }
        };
    }

    /** Declares the consumer `parcels`, whose event is dead after two attempts. */
    private static void spring() throws Exception {
        String[] properties = {
            "--spring.main.web-application-type=none",
            "--postbox.strict=true",
            "--postbox.worker.enabled=false",
            "--postbox.worker.declare=true",
            "--postbox.worker.retry.parcels.attempts-max=2",
            "--postbox.worker.retry.parcels.backoff=10ms",
            "--postbox.worker.retry.parcels.backoff-max=1h",
            "--postbox.worker.retry.parcels.dead-blocks=false",
        };

        try (var spring = SpringApplication.run(Shop.class, properties)) {
            expect(spring.getBean(Postbox.class).isStrict(), true);

            PostboxWorkers workers = spring.getBean(PostboxWorkers.class);
            workers.runUntilEmpty("parcels"); // declares the consumer before its events are published
            declaredConsumer();

            Instant end = Instant.now().plus(DEADLINE);
            while (deadTypes("parcels").isEmpty() && Instant.now().isBefore(end)) {
                Thread.sleep(50); // runUntilEmpty waits neither for the relay nor for a retry
                workers.runUntilEmpty("parcels");
            }

            expect(deadTypes("parcels"), List.of("order.placed"));
            expect(spring.getBean(Shop.class).attempts, Set.of(0, 1));
            expect(drainedTypes(spring.getBean(PostboxTestTemplate.class).relay()), List.of());
        }
    }

    /** Of three events, the first is dead after two attempts, the second is ignored, and the third is applied. */
    private static void declaredConsumer() throws Exception {
        Set<String> calls = ConcurrentHashMap.newKeySet();
        Handler.WithoutTransaction<OrderPlaced> confirm = (order, message) -> {
            calls.add("order " + order.orderId() + ", attempts " + message.attempts());
            throw new IllegalStateException("the mail server is down");
        };

        CountDownLatch finished = new CountDownLatch(1);
        Handlers handlers = Handlers.create()
            .onWithoutTransaction(OrderPlaced.class, confirm)
            .onWithoutTransaction("order.archived", 1, message -> finished.countDown());

        RetryPolicy policy = RetryPolicy.create()
            .withAttemptsMax(2)
            .withBackoff(Duration.ofMillis(10))
            .withBackoffMax(HOUR)
            .withDeadBlocks(false);
        worker("mail", handlers).declare(policy).runUntilEmpty();

        TRANSACTIONS.run(tx -> Correlation.call("req-1", () -> {
            POSTBOX.publish(tx, new OrderPlaced(1, 10));
            POSTBOX.publish(tx, Event.of("order", "1", "order.reminded"));
            return POSTBOX.publish(tx, Event.of("order", "1", "order.archived"));
        }));
        runUntil(finished, worker("mail", handlers).declare(policy));

        expect(deadTypes("mail"), List.of("order.placed"));
        expect(calls, Set.of("order 1, attempts 0", "order 1, attempts 1"));
    }

    /** Bills the same three events. The first attempt fails, because it writes beside its transaction. */
    private static void strictWorker() throws Exception {
        CountDownLatch finished = new CountDownLatch(1);
        Handlers handlers = Handlers.create()
            .on(OrderPlaced.class, (tx, order, message) -> {
                save(tx, "billed " + order.total() + ", attempts " + message.attempts());
                if (message.attempts() == 0) {
                    saveSeparately("refused");
                }
            })
            .on("order.reminded", 1, (tx, message) -> {
                String note = "reminded for " + Correlation.current().orElseThrow();
                Postbox.Action<SQLException> write = () -> saveSeparately(note + ", attempts " + message.attempts());
                POSTBOX.outsideTransaction(write);
            })
            .fallbackWithoutTransaction(message -> {
                saveSeparately("skipped " + message.eventType());
                finished.countDown();
            });

        runUntil(finished, worker("billing", handlers));
    }

    private static Worker.Builder worker(String consumer, Handlers handlers) {
        return POSTBOX.worker(DATABASE, consumer, handlers);
    }

    private static void runUntil(CountDownLatch finished, Worker.Builder builder) throws Exception {
        Worker worker = builder.start();
        try (worker) {
            expect(finished.await(DEADLINE.toSeconds(), TimeUnit.SECONDS), true);
        }
    }

    private static List<String> drainedTypes(TestRelay relay) throws Exception {
        return relay.drain().stream().map(Message::eventType).toList();
    }

    private static List<String> deadTypes(String consumer) {
        String query = """
            SELECT event_type
            FROM postbox.queue_event
            WHERE consumer = ? AND state = 'dead'""";
        return texts(query, consumer);
    }

    private static DataSource database() {
        URI url = URI.create(System.getenv("DATABASE_URL"));
        String[] login = url.getUserInfo().split(":", 2);

        PGSimpleDataSource database = new PGSimpleDataSource();
        database.setUrl("jdbc:postgresql://" + url.getHost() + ":" + url.getPort() + url.getPath());
        database.setUser(login[0]);
        database.setPassword(login.length == 2 ? login[1] : null);
        return database;
    }

    private static int save(Connection tx, String note) throws SQLException {
        try (PreparedStatement insert = tx.prepareStatement("INSERT INTO effects (note) VALUES (?)")) {
            insert.setString(1, note);
            return insert.executeUpdate();
        }
    }

    private static void saveSeparately(String note) throws SQLException {
        TRANSACTIONS.run(other -> save(other, note));
    }

    private static List<String> texts(String query, Object... parameters) {
        return JdbcClient.create(DATABASE).sql(query).params(parameters).query(String.class).list();
    }

    private static void expect(Object actual, Object expected) {
        if (!Objects.deepEquals(actual, expected)) {
            throw new AssertionError("expected " + expected + ", but got " + actual);
        }
    }
}
