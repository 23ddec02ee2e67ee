package manual;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static testkit.TestDatabase.column;

import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.time.Duration;
import java.time.Instant;
import java.util.Base64;
import java.util.List;
import java.util.UUID;
import javax.crypto.Mac;
import javax.crypto.spec.SecretKeySpec;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.boot.test.web.server.LocalServerPort;
import org.springframework.dao.DataIntegrityViolationException;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.test.annotation.DirtiesContext;
import org.springframework.test.context.DynamicPropertyRegistry;
import org.springframework.test.context.DynamicPropertySource;
import org.springframework.transaction.IllegalTransactionStateException;
import org.springframework.transaction.annotation.Transactional;
import postbox.Correlation;
import postbox.Event;
import postbox.Message;
import postbox.PauseConsumerException;
import postbox.Schedule;
import postbox.TestRelay;
import postbox.spring.PostboxTemplate;
import postbox.spring.PostboxTestTemplate;
import testkit.NeedsDatabase;
import testkit.TestDatabase;

/** Runs the page's Spring examples in a whole application with JPA. */
@SpringBootTest(
    webEnvironment = SpringBootTest.WebEnvironment.RANDOM_PORT,
    properties = {"server.address=127.0.0.1", "spring.main.banner-mode=off",
        "postbox.worker.retry.billing.attempts-max=1"})
@DirtiesContext
@NeedsDatabase
class SpringTest {
    private static final HttpClient HTTP = HttpClient.newHttpClient();

    @LocalServerPort int port;
    @Autowired Shop shop;
    @Autowired Invoices invoices;
    @Autowired MailService mails;
    @Autowired JdbcClient jdbc;
    @Autowired PostboxTemplate postbox;
    @Autowired PostboxTestTemplate tester;

    @DynamicPropertySource
    static void database(DynamicPropertyRegistry settings) {
        TestDatabase.register("billing");
        TestDatabase.register("mail");
        settings.add("spring.datasource.url", TestDatabase.POOL::getJdbcUrl);
        settings.add("spring.datasource.username", TestDatabase.POOL::getUsername);
        settings.add("spring.datasource.password", TestDatabase.POOL::getPassword);
    }

    @BeforeEach
    void reset() {
        TestDatabase.clear();
        mails.isOverQuota = false;
    }

    @Test
    @Transactional
    void anOrderIsPublishedAndBilled() throws Exception {
        shop.place(42, 10);
        assertThat(tester.published().getFirst().json(OrderPlaced.class)).isEqualTo(new OrderPlaced(42, 10));

        tester.handle("billing", new OrderPlaced(42, 10));
        assertThat(invoices.existsById(42L)).isTrue();
    }

    @Test
    @Transactional
    void placingAnOrderBillsIt() throws Exception {
        TestRelay relay = tester.relay();
        shop.place(42, 10);

        relay.drain();
        assertThat(invoices.existsById(42L)).isTrue();
    }

    @Test
    @Transactional
    void aScheduleIsStoredInTheCurrentTransaction() {
        var zones = jdbc.sql("SELECT zone FROM postbox.schedule").query(String.class);

        postbox.storeSchedule(Schedule.of("nightly-report", "0 3 * * *", "report.due").withZone("Europe/Berlin"));
        assertThat(zones.list()).containsExactly("Europe/Berlin");

        postbox.removeSchedule("nightly-report");
        assertThat(zones.list()).isEmpty();
    }

    @Test
    void aScheduleNeedsATransaction() {
        Schedule schedule = Schedule.of("nightly-report", "0 3 * * *", "report.due");

        assertThatThrownBy(() -> postbox.storeSchedule(schedule)).isInstanceOf(IllegalTransactionStateException.class);
        assertThatThrownBy(() -> postbox.removeSchedule("any")).isInstanceOf(IllegalTransactionStateException.class);
    }

    @Test
    void theTestRelayAlsoWorksAfterCommits() throws Exception {
        TestRelay relay = tester.relay();
        shop.place(43, 10);

        String eventId = relay.drain().getFirst().eventId();
        assertThat(column("SELECT order_id FROM invoices")).containsExactly("43");
        assertThat(mails.sent).containsEntry(eventId, "Thank you for order 43");
    }

    @Test
    @Transactional
    void theTestRelayThrowsAPauseAndThenRetries() throws Exception {
        TestRelay relay = tester.relay();
        shop.place(44, 10);

        mails.isOverQuota = true;
        assertThatThrownBy(relay::drain).isInstanceOf(PauseConsumerException.class);

        mails.isOverQuota = false;
        relay.drain();
        assertThat(mails.sent).containsValue("Thank you for order 44");
    }

    @Test
    @Transactional
    void theTestRelayRetriesAfterJpaHasFailed() throws Exception {
        TestRelay relay = tester.relay();
        shop.place(13, 10);
        assertThatThrownBy(relay::drain).isInstanceOf(DataIntegrityViolationException.class);

        jdbc.sql("ALTER TABLE invoices DROP CONSTRAINT invoices_order_id_check").update();
        assertThat(invoices.count()).isZero();

        relay.drain();
        assertThat(invoices.count()).isOne();
    }

    @Test
    @Transactional
    void eventsHaveOptions() {
        postbox.publish(Event.of(new OrderPlaced(42, 10))
            .withHeader("tenant_id", "acme")
            .withAggregateSeq(postbox.nextSeq("order", "42")));

        postbox.publishAll(List.of(
            Event.of("order", "42", "order.reminded").withJsonText("{\"by\": \"mail\"}").withDelay(Duration.ofDays(1)),
            Event.of("order", "42", "order.deleted")));

        Correlation.call("req-7f3a", () -> postbox.publish(new OrderPlaced(43, 10)));

        List<Message> published = tester.published();
        assertThat(published).hasSize(4);
        assertThat(published.get(3).headers()).containsEntry("correlation_id", "req-7f3a");
    }

    @Test
    @Transactional
    void jpaWritesBeforeTheEvent() {
        invoices.save(new Invoice(1, 1));
        postbox.publish(new OrderPlaced(1, 1));
        assertThat(jdbc.sql("SELECT count(*) FROM invoices").query(Long.class).single()).isOne();
    }

    @Test
    void aRepositoryJoinsTheWorkersTransaction() {
        TestDatabase.enqueue("billing", "order.placed", "{\"id\": 1, \"total\": 10}");
        // Each event has an aggregate of its own, so the deletion below could overtake this invoice.
        TestDatabase.eventually(() -> assertThat(column("SELECT order_id FROM invoices")).containsExactly("1"));

        TestDatabase.enqueue("billing", "order.placed", "{\"id\": 2, \"total\": -1}");
        TestDatabase.enqueue("billing", "order.viewed", "{}");
        TestDatabase.enqueue("billing", "order.placed", "{\"id\": 3, \"total\": 10}");
        TestDatabase.enqueue("billing", "order.deleted", "{}");
        // JPA writes this invoice at the commit, whose failure must undo the completion too.
        TestDatabase.enqueue("billing", "order.placed", "{\"id\": 13, \"total\": 10}");
        String left = "SELECT state FROM postbox.queue_event WHERE consumer = 'billing' AND state <> 'applied'";
        TestDatabase.eventually(() -> {
            assertThat(column("SELECT order_id FROM invoices")).containsExactly("3");
            assertThat(column(left)).containsExactlyInAnyOrder("retry", "dead");
        });
    }

    @Test
    void aWebhookIsAppliedOnce() throws Exception {
        String body = "{\"id\": 7, \"total\": 10}";
        String now = Long.toString(Instant.now().getEpochSecond());
        Mac mac = Mac.getInstance("HmacSHA256");
        mac.init(new SecretKeySpec(Shop.WEBHOOK_KEY, "HmacSHA256"));
        byte[] signature = mac.doFinal(("evt_1." + now + "." + body).getBytes(UTF_8));
        String[] headers = {
            "Content-Type", "application/json", "event-type", "order.placed", "webhook-id", "evt_1",
            "webhook-timestamp", now, "webhook-signature", "v1," + Base64.getEncoder().encodeToString(signature),
        };
        assertThat(post("/hooks/postbox", body + " ", headers).statusCode()).isEqualTo(401);
        assertThat(post("/hooks/postbox", body, headers).statusCode()).isEqualTo(200);
        assertThat(column("DELETE FROM invoices RETURNING order_id")).containsExactly("7");
        assertThat(post("/hooks/postbox", body, headers).statusCode()).isEqualTo(200);
        assertThat(column("SELECT order_id FROM invoices")).isEmpty();
    }

    @Test
    void aFormIsReadAndHashed() throws Exception {
        String key = UUID.randomUUID().toString();
        assertThat(form("/orders?id=5", "total=10", key).body()).isEqualTo("5");
        assertThat(form("/orders?id=5", "total=10", key).body()).isEqualTo("5");
        assertThat(form("/orders?id=5", "total=11", key).statusCode()).isEqualTo(422);
        assertThat(column("SELECT payload ->> 'total' FROM postbox.outbox")).containsExactly("10");
    }

    @Test
    void aRedirectWaitsForTheCommit() throws Exception {
        String key = UUID.randomUUID().toString();
        for (int attempt = 0; attempt < 2; attempt++) {
            assertThat(form("/orders/redirect", "id=1", key).headers().firstValue("Location")).contains("/thanks");
        }
        assertThat(form("/orders/redirect", "id=13", key + "2").statusCode()).isEqualTo(500);
        assertThat(column("SELECT order_id FROM invoices")).containsExactly("1");
    }

    @Test
    void aResponseThatCannotBeStoredRollsBack() throws Exception {
        String key = UUID.randomUUID().toString();
        assertThat(form("/orders/error", "", key).statusCode()).isEqualTo(403);
        assertThat(form("/orders/later", "", key).statusCode()).isEqualTo(500);
        assertThat(form("/orders/large", "", key).statusCode()).isEqualTo(500);
        assertThat(form("/orders", "x".repeat((2 << 20) + 1), key).statusCode()).isEqualTo(413);
        assertThat(column("SELECT id FROM postbox.outbox")).isEmpty();
    }

    private HttpResponse<String> form(String path, String body, String key) throws Exception {
        return post(path, body, "Content-Type", "application/x-www-form-urlencoded", "Idempotency-Key", key);
    }

    private HttpResponse<String> post(String path, String body, String... headers) throws Exception {
        HttpRequest request = HttpRequest.newBuilder(URI.create("http://127.0.0.1:" + port + path))
            .headers(headers).POST(HttpRequest.BodyPublishers.ofString(body)).build();
        return HTTP.send(request, HttpResponse.BodyHandlers.ofString());
    }
}
