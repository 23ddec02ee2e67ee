package released;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.ObjectMapper;
import java.math.BigDecimal;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.time.Instant;
import java.util.Base64;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.OptionalLong;
import java.util.UUID;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import javax.crypto.Mac;
import javax.crypto.spec.SecretKeySpec;
import javax.sql.DataSource;
import org.postgresql.ds.PGSimpleDataSource;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.context.ApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.http.HttpStatus;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.transaction.IllegalTransactionStateException;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.TransactionStatus;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.ResponseStatus;
import org.springframework.web.bind.annotation.RestController;
import postbox.AggregateId;
import postbox.BadMessageException;
import postbox.BadSignatureException;
import postbox.Correlation;
import postbox.Event;
import postbox.EventType;
import postbox.Handlers;
import postbox.IdempotencyFilter;
import postbox.InOrder;
import postbox.InvalidEventException;
import postbox.InvalidIdException;
import postbox.Message;
import postbox.NotInTransactionException;
import postbox.NotInstalledException;
import postbox.PayloadTooLargeException;
import postbox.Postbox;
import postbox.PostboxException;
import postbox.PostboxTester;
import postbox.RetryLaterException;
import postbox.Schema;
import postbox.SequenceConflictException;
import postbox.Transactions;
import postbox.WebhookVerifier;
import postbox.Worker;
import postbox.spring.PostboxHandler;
import postbox.spring.PostboxTemplate;
import postbox.spring.PostboxTestTemplate;

/**
 * A program written against the library's first release (commit 53b560c). Never edit this file. If it stops compiling
 * or passing, a change has broken users' programs. clients/README.md describes its database.
 */
@SuppressWarnings("deprecation")
final class Release03 {
    private static final String EVENT_ID = "019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b";
    private static final long LARGE = (1L << 53) + 1; // a double would round it
    private static final Duration DEADLINE = Duration.ofMinutes(3); // long enough for a busy machine

    private static final DataSource DATABASE = database();
    private static final Transactions TRANSACTIONS = Transactions.of(DATABASE);
    private static final Postbox POSTBOX = Postbox.create().withSchema("postbox").withObjectMapper(new ObjectMapper());

    @EventType(name = "order.placed", aggregate = "order")
    record OrderPlaced(@AggregateId long id, long total) {}

    @EventType(name = "order.paid", aggregate = "order", version = 2)
    record OrderPaid(@AggregateId long order, BigDecimal amount) {}

    /** The part of the program that uses the Spring Boot starter. */
    @RestController
    @EnableAutoConfiguration
    static class Shop {
        @Autowired PostboxTemplate template;

        @Bean
        static DataSource dataSource() {
            return DATABASE;
        }

        @Bean
        static FilterRegistrationBean<IdempotencyFilter> placeOnce(Postbox postbox, Transactions transactions) {
            IdempotencyFilter filter = new IdempotencyFilter(postbox, transactions, "order.place")
                .withTenant(request -> "acme")
                .withPatience(Duration.ofSeconds(5));
            return new FilterRegistrationBean<>(filter);
        }

        @PostMapping("/orders/{id}")
        @ResponseStatus(HttpStatus.CREATED)
        public UUID place(@PathVariable("id") long id) {
            template.audit("order", Long.toString(id), "placed", Map.of("by", "ann"));
            return template.publish(new OrderPlaced(id, 10));
        }

        @PostboxHandler(consumer = "billing")
        public void pay(OrderPlaced order, Message message) {
            if (template.once("payments", "order-" + order.id())) {
                long seq = template.nextSeq("order", message.aggregateId());
                template.publish(Event.of(new OrderPaid(order.id(), BigDecimal.TEN)).withAggregateSeq(seq));
            }
        }

        @PostboxHandler(consumer = "billing", type = "order.deleted")
        public void refund(Message message) {
            template.publishAll(List.of(Event.of("order", message.aggregateId(), "order.refunded")));
        }

        @PostboxHandler(consumer = "billing", fallback = true)
        public void skip(Message message) {}
    }

    private interface Step {
        void run() throws Exception;
    }

    private Release03() {}

    public static void main(String[] args) throws Exception {
        try (Connection tx = DATABASE.getConnection(); Statement statement = tx.createStatement()) {
            tx.setAutoCommit(false);
            statement.execute(Schema.sql("postgres", "requests"));
            statement.execute(Schema.sql("postgres", "audit"));
            tx.commit();

            publishing(tx);
            tx.rollback();

            inbox(tx, webhook());
            handlerTest(tx);
            tx.rollback();
        }

        errors();

        String[] properties = {"--server.address=127.0.0.1", "--server.port=0", "--postbox.worker.enabled=false"};
        try (var spring = SpringApplication.run(Shop.class, properties)) {
            handlerTestWithSpring(spring);
            idempotentRequest("http://127.0.0.1:" + spring.getEnvironment().getProperty("local.server.port"));
        }

        workerWithRetries();
    }

    private static void publishing(Connection tx) throws SQLException {
        Event event = Event.of(new OrderPlaced(7, LARGE))
            .withId(UUID.fromString(EVENT_ID))
            .withAggregateSeq(POSTBOX.nextSeq(tx, "order", "7"))
            .withHeader("tenant", "acme")
            .withDelay(Duration.ofHours(1));
        expect(Correlation.call("req-7", () -> POSTBOX.publish(tx, event)).toString(), EVENT_ID);

        String price = "{\"total\": 1.10}";
        byte[] image = {0, -1};
        List<UUID> ids = POSTBOX.publishAll(tx, List.of(
            Event.of("cart", "7", "cart.priced").withJsonText(price).withSchemaVersion(2).ordered(),
            Event.of("cart", "7", "cart.drawn").withBinary(image).withContentType("image/png"),
            Event.of("cart", "7", "cart.deleted").withDestination("carts").withAvailableAt(Instant.now())));
        POSTBOX.audit(tx, "cart", "7", "deleted", Map.of("by", "ann"));

        List<Message> published = new PostboxTester(POSTBOX).published(tx);
        Message placed = published.get(0);
        expect(placed.json(OrderPlaced.class), new OrderPlaced(7, LARGE));
        expect(placed.aggregateType() + "/" + placed.aggregateId(), "order/7");
        expect(placed.aggregateSeq(), OptionalLong.of(1));
        expect(placed.headers().get("tenant"), "acme");
        expect(placed.headers().get("correlation_id"), "req-7");

        expect(published.stream().skip(1).map(Message::eventId).map(UUID::fromString).toList(), ids);
        expect(published.get(1).payload().orElseThrow(), price.getBytes(UTF_8));
        expect(published.get(1).schemaVersion(), 2);
        expect(published.get(2).payload().orElseThrow(), image);
        expect(published.get(2).contentType(), "image/png");
        expect(published.get(3).payload().isEmpty(), true);
    }

    private static void errors() throws SQLException {
        Event numbered = Event.of(new OrderPlaced(7, 10)).withAggregateSeq(1);
        Event invalid = Event.of("cart", "7", "cart.priced").withJson(Double.NaN);
        Event oversized = Event.of("cart", "7", "cart.drawn").withBinary(new byte[1 << 20]);

        try (Connection idle = DATABASE.getConnection()) {
            expectError(NotInTransactionException.class, () -> POSTBOX.publish(idle, numbered));
        }

        expectRefusal(SequenceConflictException.class, tx -> POSTBOX.publishAll(tx, List.of(numbered, numbered)));
        expectRefusal(InvalidEventException.class, tx -> POSTBOX.publish(tx, invalid));
        expectRefusal(PayloadTooLargeException.class, tx -> POSTBOX.withPayloadBytesMax(1000).publish(tx, oversized));
        expectRefusal(NotInstalledException.class, tx -> POSTBOX.withSchema("missing").publish(tx, numbered));
        expectRefusal(InvalidIdException.class, tx -> POSTBOX.once(tx, "hooks", ""));
        expectError(BadMessageException.class, () -> POSTBOX.decode(Map.of(), "{}".getBytes(UTF_8), null));
    }

    private static Message webhook() throws Exception {
        byte[] key = "0123456789abcdef0123456789abcdef".getBytes(UTF_8);
        byte[] body = "{\"id\": 7, \"total\": 10}".getBytes(UTF_8);
        String timestamp = Long.toString(Instant.now().getEpochSecond());

        Mac signature = Mac.getInstance("HmacSHA256");
        signature.init(new SecretKeySpec(key, "HmacSHA256"));
        signature.update((EVENT_ID + "." + timestamp + ".").getBytes(UTF_8));
        Map<String, String> headers = Map.of(
            "event-id", EVENT_ID,
            "event-type", "order.placed",
            "webhook-id", EVENT_ID,
            "webhook-timestamp", timestamp,
            "webhook-signature", "v1," + Base64.getEncoder().encodeToString(signature.doFinal(body)));

        WebhookVerifier verifier = new WebhookVerifier("whsec_" + Base64.getEncoder().encodeToString(key));
        verifier.verify(headers, body);
        expectError(BadSignatureException.class, () -> verifier.verify(headers, "{}".getBytes(UTF_8)));

        Message message = POSTBOX.decode(headers, body, null);
        expect(message.json(OrderPlaced.class), new OrderPlaced(7, 10));
        return message;
    }

    private static void inbox(Connection tx, Message message) throws SQLException {
        expect(POSTBOX.once(tx, "hooks", message.eventId()), true);
        expect(POSTBOX.once(tx, "hooks", EVENT_ID), false);
        expect(POSTBOX.once(tx, "hooks", "evt_1"), true);

        expect(POSTBOX.acceptInOrder(tx, "ledger", "order", "7", 1, EVENT_ID), InOrder.APPLY);
        expect(POSTBOX.acceptInOrder(tx, "ledger", "order", "7", 1, EVENT_ID), InOrder.DUPLICATE);
        expect(POSTBOX.acceptInOrder(tx, "ledger", "order", "7", 3, EVENT_ID), InOrder.GAP);

        expect(POSTBOX.acceptNewer(tx, "search", "order", "7", 5), true);
        expect(POSTBOX.acceptNewer(tx, "search", "order", "7", 4), false);
    }

    private static void handlerTest(Connection connection) throws Exception {
        Handlers handlers = Handlers.create().on(OrderPlaced.class, (tx, order, message) -> {
            POSTBOX.publish(tx, new OrderPaid(order.id(), new BigDecimal("1.10")));
        });

        PostboxTester tester = new PostboxTester(POSTBOX);
        tester.handle(connection, handlers, new OrderPlaced(7, 10));

        Message paid = tester.published(connection).get(0);
        expect(paid.schemaVersion(), 2);
        expect(new String(paid.payload().orElseThrow(), UTF_8), "{\"order\":7,\"amount\":\"1.10\"}");
    }

    private static void handlerTestWithSpring(ApplicationContext spring) throws Exception {
        PostboxTemplate template = spring.getBean(PostboxTemplate.class);
        PostboxTestTemplate tester = spring.getBean(PostboxTestTemplate.class);
        PlatformTransactionManager manager = spring.getBean(PlatformTransactionManager.class);
        expectError(IllegalTransactionStateException.class, () -> template.publish(new OrderPlaced(7, 10)));

        TransactionStatus test = manager.getTransaction(TransactionDefinition.withDefaults());
        tester.handle("billing", new OrderPlaced(7, 10));
        tester.handle("billing", new OrderPlaced(7, 10));
        tester.handle("billing", Event.of("order", "7", "order.deleted"));
        tester.handle("billing", Event.of("order", "7", "order.archived"));

        expect(tester.published().stream().map(Message::eventType).toList(), List.of("order.paid", "order.refunded"));
        expect(template.acceptInOrder("ledger", "order", "7", 1, EVENT_ID), InOrder.APPLY);
        expect(template.acceptNewer("search", "order", "7", 5), true);
        manager.rollback(test);
    }

    /** Places order 1. */
    private static void idempotentRequest(String origin) throws Exception {
        HttpResponse<String> first = post(origin + "/orders/1", "k1");
        HttpResponse<String> retry = post(origin + "/orders/1", "k1");
        expect(List.of(first.statusCode(), retry.statusCode()), List.of(201, 201));
        expect(retry.headers().allValues("Idempotency-Replayed"), List.of("true"));
        expect(retry.body(), first.body());

        expect(post(origin + "/orders/2", "k1").statusCode(), 422);
        expect(post(origin + "/orders/1", "").statusCode(), 400);
        expect(texts("SELECT action FROM postbox.audit"), List.of("placed"));
    }

    /** Applies the events of order 1. The first fails once, and the second is deferred once. */
    private static void workerWithRetries() throws Exception {
        List<Event> events = List.of(
            Event.of("order", "1", "order.reminded").withJson(Map.of("by", "mail")),
            Event.of("order", "1", "order.archived"));
        TRANSACTIONS.run(tx -> Correlation.call("req-1", () -> POSTBOX.publishAll(tx, events)));

        AtomicInteger reminders = new AtomicInteger();
        CountDownLatch archived = new CountDownLatch(1);
        Handlers handlers = Handlers.create()
            .on(OrderPlaced.class, (tx, order, message) -> {
                save(tx, "billed " + order.total() + ", attempts " + message.attempts());
                if (message.attempts() == 0) {
                    throw new IllegalStateException("the first attempt fails on purpose");
                }
            })
            .on("order.reminded", 1, (tx, message) -> {
                save(tx, "reminded for " + Correlation.current().orElseThrow() + ", attempts " + message.attempts());
                if (reminders.incrementAndGet() == 1) {
                    throw new RetryLaterException(Duration.ofMillis(10), "the mail server is down");
                }
            })
            .fallback((tx, message) -> {
                save(tx, "skipped " + message.eventType());
                archived.countDown();
            });

        Worker worker = POSTBOX.worker(DATABASE, "billing", handlers)
            .concurrency(2)
            .batch(1)
            .pollInterval(Duration.ofMillis(50))
            .listen(true)
            .transactions(TRANSACTIONS)
            .start();
        try (worker) {
            expect(archived.await(DEADLINE.toSeconds(), TimeUnit.SECONDS), true);
        }
        worker.ended().toCompletableFuture().get(DEADLINE.toSeconds(), TimeUnit.SECONDS);

        List<String> notes = texts("SELECT note FROM effects ORDER BY id");
        expect(notes, List.of("billed 10, attempts 1", "reminded for req-1, attempts 0", "skipped order.archived"));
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

    private static void save(Connection tx, String note) throws SQLException {
        try (PreparedStatement insert = tx.prepareStatement("INSERT INTO effects (note) VALUES (?)")) {
            insert.setString(1, note);
            insert.executeUpdate();
        }
    }

    private static List<String> texts(String query) {
        return JdbcClient.create(DATABASE).sql(query).query(String.class).list();
    }

    private static HttpResponse<String> post(String url, String key) throws Exception {
        HttpRequest request = HttpRequest.newBuilder(URI.create(url))
            .header("Idempotency-Key", key)
            .timeout(DEADLINE)
            .POST(HttpRequest.BodyPublishers.noBody())
            .build();
        return HttpClient.newHttpClient().send(request, HttpResponse.BodyHandlers.ofString());
    }

    private static void expect(Object actual, Object expected) {
        if (!Objects.deepEquals(actual, expected)) {
            throw new AssertionError("expected " + expected + ", but got " + actual);
        }
    }

    private static void expectRefusal(Class<? extends PostboxException> kind, Transactions.Work<?, SQLException> work) {
        expectError(kind, () -> TRANSACTIONS.run(work));
    }

    private static void expectError(Class<? extends Exception> kind, Step step) {
        try {
            step.run();
        } catch (Exception error) {
            if (kind.isInstance(error)) {
                return;
            }
            throw new AssertionError("expected " + kind.getSimpleName(), error);
        }
        throw new AssertionError("expected " + kind.getSimpleName());
    }
}
