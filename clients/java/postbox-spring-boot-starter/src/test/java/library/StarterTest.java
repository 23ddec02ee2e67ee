package library;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static testkit.TestDatabase.JDBC;
import static testkit.TestDatabase.POOL;
import static testkit.TestDatabase.column;

import com.zaxxer.hikari.HikariDataSource;
import java.io.IOException;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.boot.autoconfigure.AutoConfigurationPackage;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.autoconfigure.availability.ApplicationAvailabilityAutoConfiguration;
import org.springframework.boot.autoconfigure.jdbc.DataSourceTransactionManagerAutoConfiguration;
import org.springframework.boot.autoconfigure.orm.jpa.HibernateJpaAutoConfiguration;
import org.springframework.boot.autoconfigure.transaction.TransactionAutoConfiguration;
import org.springframework.boot.availability.ApplicationAvailability;
import org.springframework.boot.availability.LivenessState;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.dao.DataIntegrityViolationException;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.transaction.IllegalTransactionStateException;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.UnexpectedRollbackException;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;
import postbox.Event;
import postbox.InvalidEventException;
import postbox.Message;
import postbox.Postbox;
import postbox.spring.PostboxAutoConfiguration;
import postbox.spring.PostboxHandler;
import postbox.spring.PostboxTemplate;
import postbox.spring.PostboxWorkers;
import testkit.NeedsDatabase;
import testkit.TestDatabase;
import testkit.TestLog;

/** The ways in which Spring's transactions could lose or repeat an event. */
@NeedsDatabase
class StarterTest {
    private static final Event EVENT = Event.of("order", "1", "order.placed");

    private final String consumer = UUID.randomUUID().toString();

    @BeforeEach
    void reset() {
        TestDatabase.clear();
    }

    @ParameterizedTest
    @ValueSource(classes = {DataSourceTransactionManagerAutoConfiguration.class, HibernateJpaAutoConfiguration.class})
    void onlyAnOpenTransactionCanPublish(Class<?> manager) {
        application(manager).run(context -> {
            PostboxTemplate postbox = context.getBean(PostboxTemplate.class);
            TransactionTemplate transaction = context.getBean(TransactionTemplate.class);
            var separate = new TransactionTemplate(context.getBean(PlatformTransactionManager.class));
            separate.setPropagationBehavior(Propagation.REQUIRES_NEW.value());
            AtomicBoolean isCompleted = new AtomicBoolean();

            Runnable withCallbacks = () -> TransactionSynchronizationManager.registerSynchronization(
                new TransactionSynchronization() {
                    @Override
                    public void beforeCommit(boolean isReadOnly) {
                        postbox.publish(Event.of("order", "1", "before"));
                    }

                    @Override
                    public void afterCommit() {
                        assertRefused(postbox);
                        separate.executeWithoutResult(_ -> postbox.publish(Event.of("order", "1", "separate")));
                    }

                    @Override
                    public void afterCompletion(int outcome) {
                        assertRefused(postbox);
                        isCompleted.set(true); // Spring only logs a failed assertion here
                    }
                });

            assertThatThrownBy(() -> transaction.executeWithoutResult(_ -> withCallbacks.run()))
                .hasMessageContaining("the transaction has committed");
            assertThat(isCompleted).isTrue();
            transaction.executeWithoutResult(_ -> CompletableFuture.runAsync(() -> assertRefused(postbox)).join());

            assertThatThrownBy(() -> transaction.executeWithoutResult(_ -> {
                postbox.publish(EVENT);
                assertThatThrownBy(() -> postbox.publish(EVENT.withDestination("")))
                    .isInstanceOf(DataIntegrityViolationException.class)
                    .hasCauseInstanceOf(InvalidEventException.class);
            })).isInstanceOf(UnexpectedRollbackException.class);
        });
        assertThat(column("SELECT event_type FROM postbox.outbox ORDER BY id")).containsExactly("before", "separate");
    }

    @Test
    void aTransactionOfAnotherDatabaseIsRefused() {
        try (HikariDataSource own = TestDatabase.newPool()) {
            own.setAutoCommit(false); // so that the connection looks like a transaction
            PostboxTemplate postbox = new PostboxTemplate(Postbox.create(), new JdbcTransactionManager(own));
            new TransactionTemplate(new JdbcTransactionManager(POOL)).executeWithoutResult(_ -> {
                JdbcClient.create(own).sql("SELECT 1").query().singleValue();
                assertRefused(postbox);
            });
        }
    }

    @Test
    void aCheckedExceptionRollsBackAndAFatalErrorBreaksLiveness() {
        TestDatabase.register(consumer);
        TestDatabase.enqueue(consumer, "any", "{}");
        application(Failing.class).run(context -> {
            assertThat(TestDatabase.awaitDead(consumer, 1)).containsExactly("java.io.IOException: checked");
            assertThat(column("SELECT order_id FROM invoices")).isEmpty();

            ApplicationAvailability availability = context.getBean(ApplicationAvailability.class);
            JDBC.sql("ALTER SCHEMA postbox RENAME TO missing").update();
            try {
                TestDatabase.eventually(() ->
                    assertThat(availability.getState(LivenessState.class)).isEqualTo(LivenessState.BROKEN));
            } finally {
                JDBC.sql("ALTER SCHEMA missing RENAME TO postbox").update();
            }
        });
    }

    @Test
    void anApplicationStartsBeforeItsQueueIsMigrated() {
        try (TestLog log = new TestLog()) {
            application(Failing.class).withPropertyValues("postbox.schema=absent")
                .run(context -> assertThat(context).hasNotFailed());

            assertThat(log.lines).singleElement().asString().contains("the worker waits", "postbox migrate");
        }
    }

    @Test
    void workersThatAreOffDeclareNothing() {
        application(Failing.class).withPropertyValues("postbox.worker.enabled=false", "postbox=unrelated")
            .run(context -> assertThat(context).hasNotFailed());

        assertThat(column("SELECT consumer FROM postbox.queue_consumer WHERE consumer = ?", consumer)).isEmpty();
    }

    @Test
    void aTimeoutOfZeroRemovesTheLimit() {
        TestDatabase.register(consumer);
        TestDatabase.enqueue(consumer, "any", "{}");

        application(Slow.class).withPropertyValues("postbox.worker.enabled=false", "postbox.worker.timeout=0")
            .run(context -> context.getBean(PostboxWorkers.class).runUntilEmpty(consumer));

        assertThat(column("SELECT order_id FROM invoices")).containsExactly("1");
    }

    @Test
    void eachConsumerIsDeclaredWithItsOwnTypesAndPolicy() {
        String retry = "postbox.worker.retry." + consumer + "_mail.";
        application(TwoConsumers.class)
            .withPropertyValues(retry + "attempts-max=3", retry + "backoff=2s",
                retry + "backoff-max=9s", retry + "dead-blocks=false")
            .run(context -> assertThat(context).hasNotFailed());

        assertThat(column("""
            SELECT concat_ws(' ', p.event_types, p.attempts_max, p.backoff_ms, p.backoff_max_ms, p.dead_blocks)
            FROM postbox.queue_declaration d, postbox.queue_policy(d.consumer, d.declarer) p
            WHERE starts_with(d.consumer, ?)
            ORDER BY d.consumer""", consumer))
            .containsExactly("[\"order.placed\"] 300 1000 300000 t", "[\"order.paid\"] 3 2000 9000 f");
    }

    @ParameterizedTest
    @CsvSource({
        ".attempts-max=0, attempts_max must be",
        ".attempts=3, left unbound",
        "-typo.attempts-max=3, without a @PostboxHandler"})
    void aBadPolicyFailsTheStart(String property, String problem) {
        application(TwoConsumers.class)
            .withPropertyValues("postbox.worker.retry." + consumer + property)
            .run(context -> assertThat(context).getFailure().hasStackTraceContaining(problem));

        assertThat(column("SELECT consumer FROM postbox.queue_consumer WHERE consumer = ?", consumer)).isEmpty();
    }

    @Test
    void aRateIsDeclaredOnlyForItsOwnConsumer() {
        application(TwoConsumers.class)
            .withPropertyValues("postbox.worker.rate." + consumer + "_mail=14/s")
            .run(context -> assertThat(context).hasNotFailed());

        assertThat(column("""
            SELECT coalesce(options::jsonb ->> 'rate', 'none')
            FROM postbox.queue_declaration
            WHERE starts_with(consumer, ?)
            ORDER BY consumer""", consumer))
            .containsExactly("none", "14/s");
    }

    @ParameterizedTest
    @CsvSource({"=fast, rate must be", "-typo=14/s, without a @PostboxHandler"})
    void aBadRateFailsTheStart(String property, String problem) {
        application(TwoConsumers.class)
            .withPropertyValues("postbox.worker.rate." + consumer + property)
            .run(context -> assertThat(context).getFailure().hasStackTraceContaining(problem));
    }

    private static void assertRefused(PostboxTemplate postbox) {
        assertThatThrownBy(() -> postbox.publish(EVENT)).isInstanceOf(IllegalTransactionStateException.class);
    }

    /** The argument is either the transaction manager's auto-configuration or a bean with handlers. */
    private ApplicationContextRunner application(Class<?> extra) {
        boolean isHandler = extra.getEnclosingClass() == StarterTest.class;
        List<Class<?>> beans = isHandler ? List.of(Entities.class, extra) : List.of(Entities.class);
        return new ApplicationContextRunner()
            .withInitializer(context -> context.getBeanFactory().registerSingleton("dataSource", POOL))
            .withPropertyValues("consumer=" + consumer)
            .withUserConfiguration(beans.toArray(Class<?>[]::new))
            .withConfiguration(AutoConfigurations.of(
                isHandler ? DataSourceTransactionManagerAutoConfiguration.class : extra,
                TransactionAutoConfiguration.class, ApplicationAvailabilityAutoConfiguration.class,
                PostboxAutoConfiguration.class));
    }

    @AutoConfigurationPackage
    static class Entities {}

    static class TwoConsumers {
        @PostboxHandler(consumer = "${consumer}", type = "order.placed")
        public void bill(Message message) {}

        @PostboxHandler(consumer = "${consumer}_mail", type = "order.paid")
        public void mail(Message message) {}
    }

    static class Slow {
        @PostboxHandler(consumer = "${consumer}", fallback = true)
        public void handle(Message message) {
            JDBC.sql("INSERT INTO invoices SELECT 1, 1 FROM pg_sleep(0.3)").update();
        }
    }

    static class Failing {
        @Transactional // by itself, this would commit after a checked exception
        @PostboxHandler(consumer = "${consumer}", fallback = true)
        public void handle(Message message) throws IOException {
            JDBC.sql("INSERT INTO invoices VALUES (1, 1)").update();
            throw new IOException("checked");
        }
    }
}
