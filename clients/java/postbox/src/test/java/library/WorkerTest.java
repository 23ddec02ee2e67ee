package library;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowable;
import static testkit.TestDatabase.JDBC;
import static testkit.TestDatabase.POOL;
import static testkit.TestDatabase.column;

import com.zaxxer.hikari.HikariDataSource;
import io.opentelemetry.api.common.Attributes;
import io.opentelemetry.api.trace.SpanKind;
import io.opentelemetry.api.trace.StatusCode;
import io.opentelemetry.sdk.testing.junit5.OpenTelemetryExtension;
import java.io.IOException;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.time.Duration;
import java.util.UUID;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicReference;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.EnumSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.mockito.Mockito;
import org.postgresql.jdbc.PgConnection;
import org.springframework.jdbc.core.simple.JdbcClient;
import postbox.Event;
import postbox.EventConsumer;
import postbox.Handlers;
import postbox.OpenTelemetryMiddleware;
import postbox.PauseConsumerException;
import postbox.PermanentException;
import postbox.Postbox;
import postbox.PostboxTester;
import postbox.RetryLaterException;
import postbox.RetryPolicy;
import postbox.Transactions;
import postbox.Worker;
import testkit.BrokenException;
import testkit.NeedsDatabase;
import testkit.TestDatabase;
import testkit.TestLog;
import testkit.TestMySql;

/** The handler's connection, middleware, and the test helper. */
@NeedsDatabase
class WorkerTest {
    @RegisterExtension
    static final OpenTelemetryExtension TELEMETRY = OpenTelemetryExtension.create();
    private static final Event EVENT = Event.of("order", "1", "any");
    private static final String INSERT = "INSERT INTO invoices VALUES (1, 1)";

    private final Postbox postbox = Postbox.create();
    private final String consumer = UUID.randomUUID().toString();

    @BeforeEach
    void reset() {
        TestDatabase.clear();
        TestDatabase.register(consumer);
        TestDatabase.enqueue(consumer, "any", "{}");
    }

    @Test
    void statementsDieWithTheirHandler() throws Exception {
        AtomicReference<PreparedStatement> leaked = new AtomicReference<>();
        Handlers handlers = Handlers.create().fallback((tx, _) -> leaked.set(tx.prepareStatement(INSERT)));

        try (TestLog log = new TestLog()) {
            postbox.consumer(POOL, consumer, handlers).runUntilEmpty();

            assertThatThrownBy(leaked.get()::execute).hasMessageContaining("has ended");
            assertThatThrownBy(leaked.get().getConnection()::createStatement).hasMessageContaining("has ended");
            assertThat(log.lines).contains("refused a statement that a handler left running");
        }
    }

    @Test
    void anUnwrappedConnectionIsClosedAfterAFailure() throws Exception {
        AtomicReference<Connection> leaked = new AtomicReference<>();
        postbox.consumer(POOL, consumer, Handlers.create().fallback((tx, _) -> {
            leaked.set(tx.unwrap(PgConnection.class));
            throw new PermanentException("it failed");
        })).runUntilEmpty();

        assertThat(leaked.get().isClosed()).isTrue();
    }

    @Test
    void aDeathIsLoggedAndItsFrameIsStored() throws Exception {
        try (TestLog log = new TestLog()) {
            postbox.consumer(POOL, consumer, Handlers.create().fallback((_, _) -> {
                throw new IllegalStateException("x".repeat(5_000));
            })).runUntilEmpty();

            assertThat(log.lines).last().asString().contains("type any, aggregate order/1, attempt 1", "is dead");
        }

        assertThat(TestDatabase.awaitDead(consumer, 1).getFirst())
            .startsWith("java.lang.IllegalStateException: xx").contains("x\n\tat library.WorkerTest.");
    }

    @Test
    void aFailureThatWillBeRetriedIsAnErrorWithItsException() throws Exception {
        TestDatabase.enqueue(consumer, "mail", "{}");
        var bug = new IllegalStateException("no invoice");
        var outage = new IOException("no mail");
        Handlers handlers = Handlers.create()
            .fallback((_, _) -> {
                throw bug;
            })
            .onWithoutTransaction("mail", 1, _ -> {
                throw outage;
            });
        Duration backoff = Duration.ofMinutes(5);
        RetryPolicy retry = RetryPolicy.create().withAttemptsMax(5).withBackoff(backoff).withBackoffMax(backoff);

        try (TestLog log = new TestLog()) {
            postbox.consumer(POOL, consumer, handlers).retry(retry).runUntilEmpty();

            assertThat(log.errors()).containsExactlyInAnyOrder(bug, outage);
            assertThat(log.lines).noneMatch(line -> line.contains("is dead"));
        }
    }

    @Test
    void aDelayOrAPauseIsNoError() throws Exception {
        TestDatabase.enqueue(consumer, "mail", "{}");
        Handlers handlers = Handlers.create()
            .fallback((_, _) -> {
                throw new RetryLaterException(Duration.ofHours(1), "not yet");
            })
            .onWithoutTransaction("mail", 1, _ -> {
                throw new PauseConsumerException(Duration.ofHours(1), "no quota");
            });

        try (TestLog log = new TestLog()) {
            assertThat(postbox.consumer(POOL, consumer, handlers).concurrency(1).runUntilEmpty()).hasValue("no quota");
            assertThat(log.errors()).isEmpty();
        }
    }

    @Test
    void aCancellationAtShutdownIsNoError() throws Exception {
        CountDownLatch started = new CountDownLatch(1);
        Handlers handlers = Handlers.create().fallback((_, _) -> {
            started.countDown();
            new CountDownLatch(1).await();
        });

        try (TestLog log = new TestLog()) {
            Worker worker = postbox.consumer(POOL, consumer, handlers).shutdownTimeout(Duration.ofMillis(1)).start();
            try (worker) {
                TestDatabase.eventually(() -> assertThat(started.getCount()).isZero());
            }

            assertThat(log.lines).anyMatch(line -> line.contains("the worker shut down"));
            assertThat(log.errors()).isEmpty();
        }
    }

    @ParameterizedTest
    @EnumSource
    void anExceptionWhoseMethodsFailOnlyFailsItsEvent(BrokenException.Flaw flaw) throws Exception {
        TestDatabase.enqueue(consumer, "mail", "{}");
        Handlers handlers = Handlers.create()
            .fallback((_, _) -> {
                throw new BrokenException(flaw);
            })
            .onWithoutTransaction("mail", 1, _ -> {
                throw new IllegalStateException("no mail", new BrokenException(flaw));
            })
            .use(new OpenTelemetryMiddleware(TELEMETRY.getOpenTelemetry()));

        String name = BrokenException.class.getName();
        try (TestLog log = new TestLog()) {
            postbox.consumer(POOL, consumer, handlers).runUntilEmpty();
            assertThat(log.lines).filteredOn(line -> line.contains("is dead") && line.contains(name)).hasSize(2);
        }

        assertThat(TestDatabase.awaitDead(consumer, 2)).allMatch(error -> error.contains(name));
        assertThat(TELEMETRY.getSpans()).hasSize(2).allMatch(span -> span.getEvents().size() == 1);
    }

    @Test
    void middlewareCannotHideAFailure() throws Exception {
        Handlers handlers = failing().use((_, _, next) -> catchThrowable(next::run));
        postbox.consumer(POOL, consumer, handlers).runUntilEmpty();

        assertThat(TestDatabase.awaitDead(consumer, 1).getFirst()).contains("it failed");
        assertThat(column("SELECT order_id FROM invoices")).isEmpty();
    }

    @Test
    void middlewareCannotRunTheHandlerTwice() throws Exception {
        Handlers handlers = Handlers.create()
            .fallback((tx, _) -> postbox.publish(tx, EVENT))
            .use((_, _, next) -> {
                next.run();
                next.run();
            });
        postbox.consumer(POOL, consumer, handlers).runUntilEmpty();

        assertThat(TestDatabase.awaitDead(consumer, 1).getFirst()).contains("called next twice");
        assertThat(column("SELECT id FROM postbox.outbox")).isEmpty();
    }

    @Test
    void theDriversOwnSavepointsDoNotLookLikeAnEndedTransaction() throws Exception {
        try (HikariDataSource pool = TestDatabase.newPool()) {
            pool.addDataSourceProperty("autosave", "always");
            pool.addDataSourceProperty("cleanupSavepoints", "true");
            postbox.consumer(pool, consumer, failing()).runUntilEmpty();
        }

        assertThat(TestDatabase.awaitDead(consumer, 1).getFirst())
            .contains("it failed").doesNotContain("may have stayed");
    }

    @ParameterizedTest
    @ValueSource(strings = {"COMMIT", "ROLLBACK", "SELECT 1 / 0"})
    void theTesterRefusesAnEndedTransaction(String sql) {
        Handlers handlers = Handlers.create()
            .fallback((tx, _) -> catchThrowable(() -> tx.createStatement().execute(sql)));

        assertThatThrownBy(() -> Transactions.of(POOL).run(tx -> {
            new PostboxTester(postbox).handle(tx, postbox.consumer(POOL, consumer, handlers), EVENT);
            return null;
        })).hasMessageContaining("ended its transaction");
    }

    @Test
    void runningUntilEmptyEndsIfNoConnectionComes() throws SQLException {
        try (HikariDataSource pool = TestDatabase.newPool()) {
            pool.setMaximumPoolSize(1);
            EventConsumer billing =
                postbox.consumer(pool, consumer, failing()).statementTimeout(Duration.ofMillis(100));

            Connection only = pool.getConnection();
            try (only) {
                assertThatThrownBy(billing::runUntilEmpty).hasMessageContaining("no connection was available");
            }
        }
    }

    @Test
    void openTelemetryGetsASpanAndADuration() throws Exception {
        String trace = "4bf92f3577b34da6a3ce929d0e0e4736";
        JDBC.sql("UPDATE postbox.queue SET headers = json_build_object('traceparent', ?) WHERE consumer = ?")
            .params("00-" + trace + "-00f067aa0ba902b7-01", consumer).update();

        Handlers handlers = failing().use(new OpenTelemetryMiddleware(TELEMETRY.getOpenTelemetry()));
        postbox.consumer(POOL, consumer, handlers).runUntilEmpty();

        var span = TELEMETRY.getSpans().getFirst();
        assertThat(span.getTraceId()).isEqualTo(trace);
        assertThat(span.getKind()).isEqualTo(SpanKind.CONSUMER);
        assertThat(span.getStatus().getStatusCode()).isEqualTo(StatusCode.ERROR);

        var metric = TELEMETRY.getMetrics().getFirst();
        assertThat(metric.getName()).isEqualTo("messaging.process.duration");
        assertThat(metric.getUnit()).isEqualTo("s");
        assertThat(metric.getData().getPoints().iterator().next().getAttributes()).isEqualTo(Attributes.builder()
            .put("messaging.system", "postbox")
            .put("messaging.operation.name", "process")
            .put("messaging.consumer.group.name", consumer)
            .put("error.type", "java.io.IOException")
            .build());
    }

    @Test
    void theTesterSendsNothingToAMock() throws Exception {
        Connection mock = Mockito.mock(Connection.class);
        PreparedStatement insert = Mockito.mock(PreparedStatement.class);
        Mockito.when(mock.prepareStatement(INSERT)).thenReturn(insert);
        Handlers handlers = Handlers.create().fallback((tx, _) -> tx.prepareStatement(INSERT).execute());

        new PostboxTester(postbox).handle(mock, postbox.consumer(POOL, consumer, handlers), EVENT);

        Mockito.verify(mock).getAutoCommit();
        Mockito.verify(mock).getMetaData();
        Mockito.verify(mock).prepareStatement(INSERT);
        Mockito.verifyNoMoreInteractions(mock);
        Mockito.verify(insert).execute();
    }

    @Test
    void workersOfOnePoolLeaveAConnectionForReads() throws Exception {
        for (int event = 1; event < 8; event++) {
            TestDatabase.enqueue(consumer, "any", "{}");
        }

        try (HikariDataSource pool = TestDatabase.newPool(); TestLog log = new TestLog()) {
            pool.setMaximumPoolSize(4);
            EventConsumer billing = postbox.consumer(pool, consumer, Handlers.create().fallback((tx, _) -> {
                TestDatabase.eventually(() -> assertThat(log.lines).anyMatch(line -> line.contains("has only 4")));
                pool.getConnection().close();
                tx.createStatement().execute("INSERT INTO orders VALUES (txid_current(), 1)");
            })).concurrency(2);

            Worker first = billing.start();
            Worker second = billing.start();
            try (first; second) {
                TestDatabase.eventually(() -> assertThat(column("SELECT id FROM orders")).hasSize(8));
            }
        }
    }

    @Test
    void aHandlerWithoutATransactionSkipsTheMiddlewareThatNeedsOne() throws Exception {
        Handlers handlers = Handlers.create()
            .fallbackWithoutTransaction(_ -> Transactions.of(POOL).run(tx -> postbox.publish(tx, EVENT)))
            .use(new OpenTelemetryMiddleware(TELEMETRY.getOpenTelemetry()))
            .use((tx, _, _) -> tx.rollback());
        EventConsumer mail = postbox.consumer(POOL, consumer, handlers);

        mail.runUntilEmpty();
        assertThat(column("SELECT id FROM postbox.outbox")).hasSize(1);
        assertThat(column("SELECT id FROM postbox.queue WHERE consumer = ?", consumer)).isEmpty();
        assertThat(TELEMETRY.getSpans()).hasSize(1);

        assertThatThrownBy(mail.batch(2)::start).hasMessageContaining("set it to 1");
    }

    @Test
    void anEmojiSurvivesANarrowCharacterSet() throws Exception {
        try (TestMySql database = TestMySql.create("queue"); HikariDataSource pool = new HikariDataSource()) {
            pool.setDataSource(database.source());
            pool.setMaximumPoolSize(1);
            pool.setConnectionInitSql("SET NAMES utf8mb3");
            database.enqueue(consumer, "📦");

            AtomicReference<String> seen = new AtomicReference<>();
            Handlers handlers = Handlers.create().fallback((_, message) -> seen.set(message.aggregateId()));
            postbox.withSchema(database.schema()).consumer(pool, consumer, handlers).runUntilEmpty();

            assertThat(seen).hasValue("📦");
            assertThat(JdbcClient.create(pool).sql("SELECT @@character_set_results").query().singleValue())
                .isEqualTo("utf8mb3");
        }
    }

    private static Handlers failing() {
        return Handlers.create().fallback((tx, _) -> {
            tx.createStatement().execute(INSERT);
            throw new IOException("it failed");
        });
    }
}
