package library;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.awaitility.Awaitility.await;

import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import com.zaxxer.hikari.HikariDataSource;
import java.io.IOException;
import java.sql.SQLException;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicReference;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Nested;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.jdbc.core.JdbcTemplate;
import postbox.EventConsumer;
import postbox.Handlers;
import postbox.MessageHandler;
import postbox.NotInstalledException;
import postbox.Postbox;
import postbox.RetryPolicy;
import postbox.Schema;
import postbox.Worker;
import testkit.NeedsDatabase;
import testkit.TestLog;
import testkit.TestMySql;
import testkit.TestServer;

/** A worker declares its consumer. In the statements, {@code @} is the schema, and {@code #1} is a UUID. */
@Timeout(120)
class DeclareTest {
    private static final Duration DEADLINE = Duration.ofMinutes(1);
    private static final MessageHandler SUCCEED = (_, _) -> {};
    private static final String PLACE_AND_PAY = """
        CALL @subscribe('mail');

        INSERT INTO @queue (consumer, lane, id, event_id, state, is_raw, received_at, topic, aggregate_type,
          aggregate_id, event_type, schema_version, content_type, headers)
        VALUES
          ('mail', #1, 1, #1, 'new', false, now(), 'order', 'order', '1', 'order.placed', 1, 'text/plain', '{}'),
          ('mail', #1, 2, #2, 'new', false, now(), 'order', 'order', '1', 'order.paid', 1, 'text/plain', '{}');

        INSERT INTO @queue_lane (consumer, lane, head, due_at)
        VALUES ('mail', #1, 1, '2000-01-01');

        UPDATE @queue_consumer
        SET backoff_ms = 300000, lease_ms = 3600000""";
    private static final String REMOVE = "BEGIN; DELETE FROM @queue_receiver; DELETE FROM @queue_consumer; COMMIT";
    private static final String OWN_DECLARATION = """
        SELECT d.options
        FROM @queue_declaration d
        JOIN @queue_worker w ON w.id = d.declarer""";

    @Nested
    @NeedsDatabase
    class OnPostgres extends Cases {
        @BeforeEach
        void install() {
            database = TestServer.createDatabase();
            schema = "postbox";
            new JdbcTemplate(database).execute(Schema.sql("postgres", "queue"));
        }

        @Override
        String inDialect(String script) {
            return script.replace("CALL", "SELECT").replace("PROCEDURE", "FUNCTION").replace("X'", "'");
        }

        @Test
        void conflictsAndOutagesAreRetried() throws Exception {
            execute("""
                CREATE SEQUENCE calls;

                CREATE FUNCTION conflict() RETURNS trigger LANGUAGE plpgsql AS $$
                BEGIN
                  CASE nextval('calls')
                    WHEN 1 THEN RAISE serialization_failure;
                    WHEN 2 THEN RAISE deadlock_detected;
                    WHEN 3 THEN PERFORM pg_terminate_backend(pg_backend_pid());
                    ELSE NULL;
                  END CASE;
                  RETURN NEW;
                END $$;

                CREATE TRIGGER conflict BEFORE INSERT ON postbox.queue_declaration
                FOR EACH ROW EXECUTE FUNCTION conflict()""");

            consumer(onPaid(SUCCEED)).runUntilEmpty();
            assertThat(value("SELECT last_value FROM calls")).isEqualTo("4");
        }

        @Test
        void aWorkerWaitsForTheMigrationOnOneConnectionAndSaysSoOnce() throws Exception {
            execute(PLACE_AND_PAY + "; ALTER FUNCTION @join_queue RENAME TO unmigrated");
            AtomicInteger applied = new AtomicInteger();
            Handlers handlers = onPaid((_, _) -> applied.incrementAndGet());

            try (HikariDataSource pool = new HikariDataSource(); TestLog log = new TestLog()) {
                pool.setDataSource(database);
                pool.setMaximumPoolSize(1);
                JdbcTemplate pooled = new JdbcTemplate(pool);
                String session = pooled.queryForObject("SELECT pg_backend_pid()", String.class);

                try (Worker worker = Postbox.create().consumer(pool, "mail", handlers).start()) {
                    String lastCall = "SELECT query_start FROM pg_stat_activity WHERE pid = " + session;
                    String firstCall = value(lastCall);
                    await().atMost(DEADLINE).until(() -> !value(lastCall).equals(firstCall));

                    assertThat(pooled.queryForObject("SELECT pg_backend_pid()", String.class)).isEqualTo(session);
                    assertThat(worker.ended()).isNotDone();
                    assertThat(applied).hasValue(0);

                    execute("ALTER FUNCTION @unmigrated RENAME TO join_queue");
                    await().atMost(DEADLINE).untilAsserted(() -> assertThat(applied).hasValue(1));
                }

                assertThat(log.lines).filteredOn(line -> line.contains("postbox migrate")).hasSize(1);
            }
        }
    }

    @Nested
    class OnMySql extends Cases {
        @BeforeEach
        void install() {
            TestMySql created = TestMySql.create("queue");
            database = created.source();
            schema = created.schema();
        }

        @AfterEach
        void drop() {
            if (schema != null) {
                execute("DROP DATABASE " + schema);
            }
        }
    }

    abstract static class Cases {
        DataSource database;
        String schema;

        @Test
        void theAttemptsOfAMigrationStay() throws Exception {
            execute("CALL @declare_consumer('mail', '{\"attempts_max\": 3}')");

            consumer(onPaid(SUCCEED)).runUntilEmpty();
            assertThat(value("SELECT attempts_max FROM @queue_consumer")).isEqualTo("3");

            consumer(onPaid(SUCCEED)).retry(RetryPolicy.create().withBackoff(Duration.ofSeconds(2))).runUntilEmpty();
            assertThat(value("SELECT concat(attempts_max, ' ', backoff_ms) FROM @queue_consumer")).isEqualTo("3 1000");
        }

        @Test
        void typesAndPolicyAreDeclaredOnceUnderTheWorkersId() throws Exception {
            execute(PLACE_AND_PAY);
            String revision = value("SELECT revision + 1 FROM @queue_consumer");

            AtomicReference<String> seen = new AtomicReference<>();
            Handlers handlers = onPaid((_, _) -> seen.set(value(OWN_DECLARATION)))
                .on("order.paid", 2, SUCCEED).on("l'été", 1, SUCCEED);
            RetryPolicy retry = RetryPolicy.create().withAttemptsMax(3).withBackoff(Duration.ofSeconds(2))
                .withBackoffMax(Duration.ofDays(30)).withDeadBlocks(false);
            consumer(handlers).retry(retry).rate("3000/m").runUntilEmpty();

            assertThat(value("SELECT revision FROM @queue_consumer")).isEqualTo(revision);
            assertThat(optionsOf(seen.get())).isEqualTo(optionsOf("""
                {"event_types": ["l'été", "order.paid"], "attempts_max": 3, "backoff_ms": 2000,
                 "backoff_max_ms": 2592000000, "dead_blocks": false, "rate": "3000/m", "order": "arrival",
                 "timeout_ms": 60000}"""));
        }

        @Test
        void aConsumerIgnoresOtherTypesAndSetsNoPolicy() throws Exception {
            execute(PLACE_AND_PAY);
            AtomicReference<String> concurrency = new AtomicReference<>();
            Handlers handlers =
                onPaid((_, _) -> concurrency.set(value("SELECT concurrency FROM @queue_worker")));

            consumer(handlers).runUntilEmpty();

            assertThat(concurrency).hasValue("8");
            assertThat(value("SELECT count(*) FROM @queue WHERE error IS NOT NULL")).isEqualTo("0");
            assertThat(optionsOf(value("SELECT options FROM @queue_declaration")))
                .isEqualTo(optionsOf("""
                    {"event_types": ["order.paid"], "order": "arrival", "timeout_ms": 60000}"""));
            assertThat(value("SELECT attempts_max FROM @queue_consumer")).isEqualTo("300");
        }

        @Test
        void aFallbackDeclaresAllTypesAndAVeryLongTimeoutCountsAsNone() throws Exception {
            consumer(onPaid(SUCCEED).fallback(SUCCEED)).timeout(Duration.ofDays(30)).start().close();
            assertThat(optionsOf(value("SELECT options FROM @queue_declaration")))
                .isEqualTo(optionsOf("{\"event_types\": null, \"order\": \"arrival\", \"timeout_ms\": 0}"));
        }

        @Test
        void aRemovedConsumerIsDeclaredAgain() throws Exception {
            execute(PLACE_AND_PAY);
            consumer(onPaid((_, _) -> execute(REMOVE))).runUntilEmpty();

            assertThat(value("SELECT backoff_ms FROM @queue_consumer")).isEqualTo("1000");
        }

        @Test
        void anInvalidDeclarationFailsTheStart() {
            EventConsumer consumer = consumer(onPaid(SUCCEED)).retry(RetryPolicy.create().withAttemptsMax(0));

            assertThatThrownBy(() -> consumer.start().close())
                .isInstanceOf(SQLException.class).hasMessageContaining("attempts_max must be");
            assertThat(value("SELECT count(*) FROM @queue_consumer")).isEqualTo("0");
        }

        @Test
        void runningUntilEmptyNeedsAMigratedQueue() {
            execute(PLACE_AND_PAY + "; DROP PROCEDURE @join_queue");
            EventConsumer withoutSchema =
                Postbox.create().withSchema(schema + "_absent").consumer(database, "mail", onPaid(SUCCEED));

            for (EventConsumer consumer : List.of(consumer(onPaid(SUCCEED)), withoutSchema)) {
                assertThatThrownBy(consumer::runUntilEmpty)
                    .isInstanceOf(NotInstalledException.class)
                    .hasMessageContainingAll("missing or older", "postbox migrate", "Upgrading from 0.7.0");
            }
            assertThat(value("SELECT count(*) FROM @queue")).isEqualTo("2");
        }

        String inDialect(String script) {
            return script;
        }

        void execute(String script) {
            String expanded = script.replace("@", schema + ".").replaceAll("#(\\d)", "X'" + "$1".repeat(32) + "'");
            new JdbcTemplate(database).execute(inDialect(expanded));
        }

        String value(String query) {
            return new JdbcTemplate(database).queryForObject(query.replace("@", schema + "."), String.class);
        }

        EventConsumer consumer(Handlers handlers) {
            return Postbox.create().withSchema(schema).consumer(database, "mail", handlers);
        }
    }

    private static Handlers onPaid(MessageHandler handler) {
        return Handlers.create().on("order.paid", 1, handler);
    }

    private static Object optionsOf(String declaration) throws IOException {
        return new ObjectMapper().readValue(declaration, ObjectNode.class).without(List.of("worker", "process"));
    }
}
