package library;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatCode;
import static testkit.TestDatabase.POOL;
import static testkit.TestDatabase.column;

import io.micrometer.core.instrument.observation.DefaultMeterObservationHandler;
import io.micrometer.core.instrument.simple.SimpleMeterRegistry;
import io.micrometer.observation.ObservationRegistry;
import jakarta.persistence.Entity;
import jakarta.persistence.EntityManager;
import jakarta.persistence.Id;
import jakarta.persistence.PersistenceContext;
import jakarta.persistence.Table;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.autoconfigure.jdbc.DataSourceTransactionManagerAutoConfiguration;
import org.springframework.boot.autoconfigure.orm.jpa.HibernateJpaAutoConfiguration;
import org.springframework.boot.autoconfigure.transaction.TransactionAutoConfiguration;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.context.ApplicationContext;
import org.springframework.orm.jpa.persistenceunit.PersistenceManagedTypes;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;
import postbox.AggregateId;
import postbox.Event;
import postbox.EventType;
import postbox.Message;
import postbox.Middleware;
import postbox.Received;
import postbox.TestRelay;
import postbox.spring.PostboxAutoConfiguration;
import postbox.spring.PostboxBatchHandler;
import postbox.spring.PostboxConsumer;
import postbox.spring.PostboxHandler;
import postbox.spring.PostboxTemplate;
import postbox.spring.PostboxTestTemplate;
import postbox.spring.PostboxWorkers;
import testkit.NeedsDatabase;
import testkit.TestDatabase;

/** A handler that takes a list, with the starter's observations, JPA's flush and the test helpers. */
@NeedsDatabase
class BatchHandlerTest {
    private static final String INVOICES = "SELECT order_id FROM invoices ORDER BY order_id";

    private final String name = UUID.randomUUID().toString();

    @BeforeEach
    void reset() {
        TestDatabase.clear();
    }

    @Test
    void aListIsFlushedAndObservedOnce() {
        var meters = new SimpleMeterRegistry();
        var observations = ObservationRegistry.create();
        observations.observationConfig().observationHandler(new DefaultMeterObservationHandler(meters));

        TestDatabase.register("invoicing");
        TestDatabase.enqueue("invoicing", "order.placed", "{\"id\": 1, \"total\": 10}");
        TestDatabase.enqueue("invoicing", "order.placed", "{\"id\": 2, \"total\": 10}");

        application(Invoicing.class)
            .withConfiguration(AutoConfigurations.of(HibernateJpaAutoConfiguration.class))
            .withBean(PersistenceManagedTypes.class, () -> PersistenceManagedTypes.of(Invoice.class.getName()))
            .withBean(ObservationRegistry.class, () -> observations)
            .run(context -> {
                context.getBean(PostboxWorkers.class).runUntilEmpty("invoicing");
                assertThat(column(INVOICES)).containsExactly("1", "2");
                assertThat(meters.get("messaging.process.duration").timer().count()).isOne();

                PostboxTestTemplate tester = context.getBean(PostboxTestTemplate.class);
                context.getBean(TransactionTemplate.class).executeWithoutResult(status -> {
                    assertThatCode(() -> tester.handle("invoicing", new OrderPlaced(3, 10))).doesNotThrowAnyException();
                    assertThat(column(INVOICES)).containsExactly("1", "2", "3");
                    status.setRollbackOnly();
                });
            });
    }

    @Test
    void theTestRelayFollowsTheBatchProperty() {
        application(Index.class).withPropertyValues("postbox.worker.batch=2").run(context -> {
            TestRelay relay = context.getBean(PostboxTestTemplate.class).relay();
            List<Object> events = List.of(new OrderPlaced(1, 10), new OrderPaid(1), new OrderPaid(2));
            publish(context, events);

            relay.drain();
            assertThat(context.getBean(Index.class).lists).containsExactly(events.subList(0, 2), events.subList(2, 3));
        });
    }

    @Test
    void recordsAndStringsShareAListWithoutATransaction() {
        application(Mixed.class).run(context -> {
            TestRelay relay = context.getBean(PostboxTestTemplate.class).relay();
            publish(context, List.of(new OrderPaid(1), Event.of("order", "1", "order.deleted"), new OrderPlaced(2, 1)));

            relay.drain();
            assertThat(context.getBean(Mixed.class).classes).containsExactly(OrderPaid.class, Message.class);
        });
    }

    @Test
    void aWrongSignatureFailsTheStart() {
        assertRefused("it must take only a List<Received<T>>", application(WithoutReceived.class));
        assertRefused("it must take only a List<Received<T>>", application(WithoutList.class));
        assertRefused("it names no event type", application(WithoutTypes.class));
        assertRefused("cannot hold the class OrderPaid", application(WithOtherEvent.class));
        assertRefused("cannot hold the class Message", application(WithString.class));
        assertRefused("use @PostboxBatchHandler", application(WithOtherAnnotation.class));
    }

    @Test
    void aSecondHandlerOrMiddlewareFailsTheStart() {
        Middleware own = (_, _, next) -> next.run();

        assertRefused("its consumer's only handler", application(Index.class, Single.class));
        assertRefused("its consumer's only handler", application(Single.class, Index.class));
        assertRefused("its consumer's only handler", application(Index.class, Mixed.class));
        assertRefused(name + ": the middleware", application(Index.class).withBean(Middleware.class, () -> own));
    }

    private static void publish(ApplicationContext context, List<?> events) {
        context.getBean(TransactionTemplate.class)
            .executeWithoutResult(_ -> context.getBean(PostboxTemplate.class).publishAll(events));
    }

    private static void assertRefused(String problem, ApplicationContextRunner application) {
        application.run(context -> assertThat(context).getFailure().hasMessageContainingAll(problem, "hint:"));
    }

    private ApplicationContextRunner application(Class<?>... beans) {
        return new ApplicationContextRunner()
            .withInitializer(context -> context.getBeanFactory().registerSingleton("dataSource", POOL))
            .withPropertyValues("consumer=" + name, "postbox.worker.enabled=false")
            .withUserConfiguration(beans)
            .withConfiguration(AutoConfigurations.of(DataSourceTransactionManagerAutoConfiguration.class,
                TransactionAutoConfiguration.class, PostboxAutoConfiguration.class));
    }

    sealed interface OrderEvent {}

    @EventType(name = "order.placed", aggregate = "order")
    record OrderPlaced(@AggregateId long id, long total) implements OrderEvent {}

    @EventType(name = "order.paid", aggregate = "order")
    record OrderPaid(@AggregateId long id) implements OrderEvent {}

    @Entity(name = "ListedInvoice")
    @Table(name = "invoices")
    static class Invoice {
        @Id long orderId;
        long total;

        Invoice() {}

        Invoice(long orderId, long total) {
            this.orderId = orderId;
            this.total = total;
        }
    }

    @PostboxConsumer("invoicing")
    static class Invoicing {
        @PersistenceContext EntityManager entities;

        @PostboxBatchHandler
        public void bill(List<Received<OrderPlaced>> orders) {
            for (Received<OrderPlaced> received : orders) {
                OrderPlaced order = received.event();
                entities.persist(new Invoice(order.id(), order.total()));
            }
        }
    }

    abstract static class Projection<T> {
        final List<List<Object>> lists = new ArrayList<>();

        @PostboxBatchHandler(consumer = "${consumer}")
        public void apply(List<Received<T>> events) {
            lists.add(events.stream().<Object>map(Received::event).toList());
        }
    }

    static class Index extends Projection<OrderEvent> {}

    @PostboxConsumer("${consumer}")
    static class Mixed {
        final List<Class<?>> classes = new ArrayList<>();

        @PostboxBatchHandler(events = OrderPaid.class, types = "order.deleted", withoutTransaction = true)
        public void index(List<Received<?>> events) {
            assertThat(TransactionSynchronizationManager.isActualTransactionActive()).isFalse();
            events.forEach(received -> classes.add(received.event().getClass()));
        }
    }

    static class Single {
        @PostboxHandler(consumer = "${consumer}", type = "order.viewed")
        public void handle(Message message) {}
    }

    static class WithoutReceived {
        @PostboxBatchHandler(consumer = "${consumer}")
        public void handle(List<OrderPlaced> orders) {}
    }

    static class WithoutList {
        @PostboxBatchHandler(consumer = "${consumer}")
        public void handle(OrderPlaced order) {}
    }

    static class WithoutTypes {
        @PostboxBatchHandler(consumer = "${consumer}")
        public void handle(List<Received<Message>> events) {}
    }

    static class WithOtherEvent {
        @PostboxBatchHandler(consumer = "${consumer}", events = OrderPaid.class)
        public void handle(List<Received<OrderPlaced>> orders) {}
    }

    static class WithString {
        @PostboxBatchHandler(consumer = "${consumer}", types = "order.deleted")
        public void handle(List<Received<OrderPlaced>> orders) {}
    }

    static class WithOtherAnnotation {
        @PostboxHandler(consumer = "${consumer}")
        public void handle(List<Received<OrderPlaced>> orders) {}
    }
}
