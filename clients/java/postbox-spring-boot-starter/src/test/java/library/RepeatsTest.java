package library;

import static org.assertj.core.api.Assertions.assertThat;

import java.sql.Connection;
import java.util.concurrent.FutureTask;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.autoconfigure.jdbc.DataSourceTransactionManagerAutoConfiguration;
import org.springframework.boot.autoconfigure.transaction.TransactionAutoConfiguration;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.context.ApplicationEventPublisher;
import org.springframework.jdbc.datasource.DataSourceUtils;
import org.springframework.jdbc.datasource.TransactionAwareDataSourceProxy;
import org.springframework.transaction.event.TransactionPhase;
import org.springframework.transaction.event.TransactionalEventListener;
import postbox.Event;
import postbox.Message;
import postbox.Postbox;
import postbox.spring.PostboxAutoConfiguration;
import postbox.spring.PostboxConsumer;
import postbox.spring.PostboxHandler;
import postbox.spring.PostboxTemplate;
import postbox.spring.PostboxWorkers;
import testkit.TestMySql;

/** On MySQL, the library itself keeps a repeat's transaction from publishing. */
class RepeatsTest {
    private static final String FURTHER_EVENTS = """
        INSERT INTO queue (consumer, lane, id, event_id, state, is_raw, received_at, topic, aggregate_type,
          aggregate_id, event_type, schema_version, content_type, headers, is_repeat)
        VALUES
          ('stats', 'a', 2, 'b', 'new', false, now(), 'order', 'order', 'repeat', 'any', 1, 'text/plain', '{}', true),
          ('stats', 'a', 3, 'c', 'new', false, now(), 'order', 'order', 'last', 'any', 1, 'text/plain', '{}', false)""";
    private static final String PUBLISHED = """
        SELECT concat(aggregate_id, ' ', event_type)
        FROM outbox
        ORDER BY id""";

    @Test
    void inABatchOnlyTheFirstDeliveriesPublish() {
        try (TestMySql database = TestMySql.create("outbox", "queue")) {
            database.enqueue("stats", "first");
            database.jdbc().execute(FURTHER_EVENTS);

            new ApplicationContextRunner()
                .withBean(DataSource.class, database::source)
                .withPropertyValues(
                    "postbox.schema=" + database.schema(), "postbox.worker.enabled=false", "postbox.worker.batch=10")
                .withUserConfiguration(Stats.class)
                .withConfiguration(AutoConfigurations.of(DataSourceTransactionManagerAutoConfiguration.class,
                    TransactionAutoConfiguration.class, PostboxAutoConfiguration.class))
                .run(context -> context.getBean(PostboxWorkers.class).runUntilEmpty("stats"));

            assertThat(database.jdbc().queryForList("SELECT error FROM queue WHERE error IS NOT NULL")).isEmpty();
            assertThat(database.jdbc().queryForList(PUBLISHED, String.class)).containsExactly(
                "first wrapper", "first thread", "first listener", "last wrapper", "last thread", "last listener");
        }
    }

    record Counted(String order) {}

    @PostboxConsumer("stats")
    static class Stats {
        @Autowired DataSource pool;
        @Autowired Postbox core;
        @Autowired PostboxTemplate postbox;
        @Autowired ApplicationEventPublisher events;

        @PostboxHandler(type = "any")
        public void count(Message message) throws Exception {
            String order = message.aggregateId();
            events.publishEvent(new Counted(order));

            try (Connection wrapper = new TransactionAwareDataSourceProxy(pool).getConnection()) {
                core.publish(wrapper, Event.of("stats", order, "wrapper"));
            }

            Connection tx = DataSourceUtils.getConnection(pool);
            var publishing = new FutureTask<>(() -> core.publish(tx, Event.of("stats", order, "thread")));
            Thread.ofPlatform().start(publishing);
            publishing.get();
        }

        @TransactionalEventListener(phase = TransactionPhase.BEFORE_COMMIT)
        public void announce(Counted counted) {
            postbox.publish(Event.of("stats", counted.order(), "listener"));
        }
    }
}
