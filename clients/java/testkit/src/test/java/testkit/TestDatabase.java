package testkit;

import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.util.List;
import java.util.logging.LogManager;
import org.awaitility.Awaitility;
import org.awaitility.core.ThrowingRunnable;
import org.postgresql.ds.PGSimpleDataSource;
import org.springframework.jdbc.core.simple.JdbcClient;
import postbox.Schema;

/** The database of a module's tests, with all of postbox's parts. Mark its users with {@link NeedsDatabase}. */
public final class TestDatabase {
    private static final PGSimpleDataSource DATABASE = TestServer.createDatabase();

    public static final HikariDataSource POOL = newPool();
    public static final JdbcClient JDBC = JdbcClient.create(POOL);

    static {
        LogManager.getLogManager().reset(); // the tests provoke failures, whose logs would hide the results

        try (Connection connection = POOL.getConnection(); Statement statement = connection.createStatement()) {
            for (String part : List.of("outbox", "queue", "requests", "audit")) {
                statement.execute(Schema.sql("postgres", part));
            }

            statement.execute("""
                CREATE TABLE orders (id bigint PRIMARY KEY, total bigint NOT NULL);
                -- The tests use the number 13 to make a write fail.
                CREATE TABLE invoices (order_id bigint PRIMARY KEY CHECK (order_id <> 13), total bigint NOT NULL)""");
        } catch (SQLException error) {
            throw new IllegalStateException("cannot install the schema", error);
        }
    }

    private TestDatabase() {}

    /** Returns a pool that has not started, so that a test can change its settings. */
    public static HikariDataSource newPool() {
        var pool = new HikariDataSource();
        pool.setJdbcUrl(DATABASE.getUrl());
        pool.setUsername(DATABASE.getUser());
        pool.setPassword(DATABASE.getPassword());
        // When requests arrive together, HikariCP can open one connection too few. A minimum makes up for that.
        pool.setMinimumIdle(5);
        return pool;
    }

    public static void clear() {
        JDBC.sql("DELETE FROM orders; DELETE FROM invoices; DELETE FROM postbox.outbox").update();

        // Once an event was applied, a new consumer would wait for an answer about the consumers of earlier tests.
        JDBC.sql("""
            UPDATE postbox.queue_counter SET first_applied_at = NULL;
            UPDATE postbox.queue_lease SET ended_at = now() + interval '1 day' WHERE state = 'done'""").update();
    }

    public static List<String> column(String sql, Object... parameters) {
        return JDBC.sql(sql).params(parameters).query(String.class).list();
    }

    /** Registers a consumer whose events are dead after one attempt, and whose leases never expire in a test. */
    public static void register(String consumer) {
        JDBC.sql("INSERT INTO postbox.queue_consumer VALUES (?, 1, 0, 0, 3600000, true)").param(consumer).update();
        JDBC.sql("INSERT INTO postbox.queue_receiver (consumer) VALUES (?)").param(consumer).update();
    }

    /** Stores an event of an aggregate of its own, as a receiver does. */
    public static void enqueue(String consumer, String eventType, String payload) {
        JDBC.sql("""
            SELECT postbox.queue_store(?, NULL, 1, ARRAY[gen_random_uuid()], ARRAY[gen_random_uuid()], '{new}',
              '{NULL}', '{order}', ARRAY[?::text], '{order}', '{1}', '{NULL}', '{1}', '{application/json}',
              ARRAY['{}'::json], ARRAY[convert_to(?, 'UTF8')], NULL)""")
            .params(consumer, eventType, payload).query().singleValue();
    }

    /** Waits until this many of the consumer's events are dead, and returns their errors. */
    public static List<String> awaitDead(String consumer, int count) {
        String sql = "SELECT error FROM postbox.queue WHERE consumer = ? AND state = 'dead' ORDER BY id";
        return Awaitility.await().atMost(Duration.ofMinutes(2))
            .until(() -> column(sql, consumer), errors -> errors.size() == count);
    }

    public static void eventually(ThrowingRunnable assertion) {
        Awaitility.await().atMost(Duration.ofMinutes(2)).untilAsserted(assertion);
    }
}
