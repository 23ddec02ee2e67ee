package library;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatCode;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static testkit.TestDatabase.JDBC;
import static testkit.TestDatabase.POOL;
import static testkit.TestDatabase.column;

import java.sql.Connection;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.CopyOnWriteArrayList;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.autoconfigure.jdbc.DataSourceTransactionManagerAutoConfiguration;
import org.springframework.boot.autoconfigure.transaction.TransactionAutoConfiguration;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.annotation.Isolation;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.TransactionTemplate;
import postbox.Event;
import postbox.Message;
import postbox.Middleware;
import postbox.TestRelay;
import postbox.spring.PostboxAutoConfiguration;
import postbox.spring.PostboxConsumer;
import postbox.spring.PostboxHandler;
import postbox.spring.PostboxTemplate;
import postbox.spring.PostboxTestTemplate;
import postbox.spring.PostboxWorkers;
import testkit.NeedsDatabase;
import testkit.TestDatabase;

/** A consumer is safe without any property, whether its class or its handler names it. */
@NeedsDatabase
class PostboxConsumerTest {
    private static final Event VIEWED = Event.of("order", "1", "order.viewed");
    private static final Event PAID = Event.of("order", "1", "order.paid");
    private static final String STORED = """
        SELECT concat_ws(' ', c.event_types, c.attempts_max, c.backoff_ms, w.concurrency)
        FROM postbox.queue_worker w, postbox.queue_policy(w.consumer, w.id) c
        WHERE w.consumer = ?""";

    private final String name = UUID.randomUUID().toString();

    @BeforeEach
    void reset() {
        TestDatabase.clear();
    }

    @Test
    void classesAndMethodsWithOneNameAreOneConsumer() {
        application(Billing.class, NamedByMethods.class).run(_ -> {
            // The first consumer reports its smaller share of the pool with a later heartbeat.
            TestDatabase.eventually(() ->
                assertThat(column(STORED, name)).containsExactly("[\"order.paid\", \"order.placed\"] 300 1000 4"));
            assertThat(column(STORED, name + "_mail")).containsExactly("[\"order.placed\"] 300 1000 4");

            TestDatabase.enqueue(name, "order.placed", "{}");
            TestDatabase.eventually(() -> assertThat(column("SELECT order_id FROM invoices")).containsExactly("1"));
        });
        assertThat(column(STORED, name)).isEmpty();
    }

    @Test
    void propertiesReplaceSingleDefaults() {
        application(Billing.class)
            .withPropertyValues("postbox.worker.concurrency=3", "postbox.worker.retry." + name + ".backoff=2s")
            .run(_ -> assertThat(column(STORED, name)).containsExactly("[\"order.placed\"] 300 2000 3"));
    }

    @Test
    void anAnnotationOrAPropertySetsTheOrder() {
        String isOrdered = "SELECT is_ordered::text FROM postbox.queue_consumer WHERE consumer = ?";

        application(Unordered.class, UnorderedByMethod.class)
            .run(_ -> assertThat(column(isOrdered, name)).containsExactly("false"));
        application(Unordered.class).withPropertyValues("postbox.worker.order." + name + "=arrival")
            .run(_ -> assertThat(column(isOrdered, name)).containsExactly("true"));
    }

    @Test
    void theAttemptsOfAMigrationStay() {
        column("SELECT postbox.declare_consumer(?, '{\"attempts_max\": 3}')", name);

        application(Billing.class)
            .run(_ -> assertThat(column(STORED, name)).containsExactly("[\"order.placed\"] 3 1000 8"));
    }

    @Test
    void aWriteBesideTheTransactionIsRefused() {
        TestDatabase.register(name);
        TestDatabase.enqueue(name, "order.paid", "{}");

        application(Beside.class)
            .withPropertyValues("postbox.worker.enabled=false", "postbox.worker.retry." + name + ".attempts-max=1")
            .run(context -> context.getBean(PostboxWorkers.class).runUntilEmpty(name));

        assertThat(TestDatabase.awaitDead(name, 1).getFirst()).contains("beside its transaction");
        assertThat(column("SELECT order_id FROM invoices")).isEmpty();
    }

    @Test
    void theTestHelpersFollowTheConsumersRules() {
        application(Beside.class).withPropertyValues("postbox.worker.enabled=false").run(context -> {
            PostboxTestTemplate tester = context.getBean(PostboxTestTemplate.class);
            TestRelay relay = tester.relay();

            context.getBean(TransactionTemplate.class).executeWithoutResult(status -> {
                status.setRollbackOnly();
                context.getBean(PostboxTemplate.class).publishAll(List.of(VIEWED, PAID));
                assertThatThrownBy(relay::drain).hasMessageContaining("beside its transaction");

                assertThatCode(() -> tester.handle(name, VIEWED)).doesNotThrowAnyException();
                assertThatThrownBy(() -> tester.handle(name, PAID)).hasMessageContaining("beside its transaction");
                assertThatThrownBy(() -> tester.handle("mistyped", PAID)).hasMessageContaining("no @PostboxHandler");
            });
        });
        assertThat(column("SELECT order_id FROM invoices")).isEmpty();
    }

    @Test
    void aMiddlewareBeanSeesHandlersOfBothKinds() {
        TestDatabase.register(name);
        TestDatabase.enqueue(name, "order.placed", "{}");
        TestDatabase.enqueue(name, "order.paid", "{}");

        application(Billing.class, Receipts.class, Recorder.class)
            .withPropertyValues("postbox.worker.enabled=false")
            .run(context -> {
                context.getBean(PostboxWorkers.class).runUntilEmpty(name);
                assertThat(context.getBean(Recorder.class).seen)
                    .containsExactlyInAnyOrder("order.placed with a transaction", "order.paid without");
            });
    }

    @Test
    void anUnclearConsumerFailsTheStart() {
        assertRefused("it has no consumer", Nameless.class);
        assertRefused("already names the consumer", NamedTwice.class);
        assertRefused("has no handler", Empty.class);
        assertRefused("a different isolation level", TwoLevels.class);
        assertRefused("a different order", Billing.class, UnorderedByMethod.class);
        assertRefused("the order applies to the whole consumer", OrderOfOneHandler.class);
    }

    private void assertRefused(String problem, Class<?>... beans) {
        application(beans).run(context -> assertThat(context).getFailure().hasMessageContaining(problem));
    }

    private ApplicationContextRunner application(Class<?>... beans) {
        return new ApplicationContextRunner()
            .withInitializer(context -> context.getBeanFactory().registerSingleton("dataSource", POOL))
            .withPropertyValues("consumer=" + name)
            .withUserConfiguration(beans)
            .withConfiguration(AutoConfigurations.of(DataSourceTransactionManagerAutoConfiguration.class,
                TransactionAutoConfiguration.class, PostboxAutoConfiguration.class));
    }

    @PostboxConsumer("${consumer}")
    static class Billing {
        @Transactional // so that the bean is a proxy
        @PostboxHandler(type = "order.placed")
        public void bill(Message message) {
            JDBC.sql("INSERT INTO invoices VALUES (1, 1)").update();
        }
    }

    @PostboxConsumer("${consumer}")
    static class Beside {
        @Autowired PlatformTransactionManager manager;

        @PostboxHandler(type = "order.paid")
        public void bill(Message message) {
            var separate = new TransactionTemplate(manager);
            separate.setPropagationBehavior(TransactionDefinition.PROPAGATION_REQUIRES_NEW);
            separate.executeWithoutResult(_ -> JDBC.sql("INSERT INTO invoices VALUES (2, 1)").update());
        }
    }

    @PostboxConsumer("${consumer}")
    static class Receipts {
        @PostboxHandler(type = "order.paid", withoutTransaction = true)
        public void mail(Message message) {}
    }

    static class Recorder implements Middleware {
        final List<String> seen = new CopyOnWriteArrayList<>();

        @Override
        public void around(Connection tx, Message message, Next next) throws Exception {
            seen.add(message.eventType() + " with a transaction");
            next.run();
        }

        @Override
        public void aroundWithoutTransaction(Message message, Next next) throws Exception {
            seen.add(message.eventType() + " without");
            next.run();
        }
    }

    static class NamedByMethods {
        @PostboxHandler(consumer = "${consumer}", type = "order.paid")
        public void bill(Message message) {}

        @PostboxHandler(consumer = "${consumer}_mail", type = "order.placed")
        public void mail(Message message) {}
    }

    @PostboxConsumer(value = "${consumer}", order = "none")
    static class Unordered {
        @PostboxHandler(type = "order.placed")
        public void mail(Message message) {}
    }

    static class UnorderedByMethod {
        @PostboxHandler(consumer = "${consumer}", order = "none", type = "order.paid")
        public void mail(Message message) {}
    }

    @PostboxConsumer("${consumer}")
    static class OrderOfOneHandler {
        @PostboxHandler(order = "none", type = "order.paid")
        public void mail(Message message) {}
    }

    static class Nameless {
        @PostboxHandler(type = "order.paid")
        public void handle(Message message) {}
    }

    @PostboxConsumer("${consumer}")
    static class NamedTwice {
        @PostboxHandler(consumer = "other", type = "order.paid")
        public void handle(Message message) {}
    }

    @PostboxConsumer("${consumer}")
    static class Empty {}

    @PostboxConsumer("${consumer}")
    static class TwoLevels {
        @Transactional(isolation = Isolation.SERIALIZABLE)
        @PostboxHandler(type = "order.placed")
        public void first(Message message) {}

        @Transactional(isolation = Isolation.REPEATABLE_READ)
        @PostboxHandler(type = "order.paid")
        public void second(Message message) {}
    }
}
