package library;

import com.zaxxer.hikari.HikariDataSource;
import conformance.Databases;
import java.time.Duration;
import java.util.List;
import java.util.UUID;
import org.awaitility.Awaitility;
import org.awaitility.core.ThrowingRunnable;
import org.flywaydb.core.Flyway;
import org.springframework.jdbc.core.simple.JdbcClient;

/** A database of this test run, beside the one that DATABASE_URL names. Flyway installs postbox in it. */
public final class TestDatabase {
    public static final String URL = create();
    public static final HikariDataSource POOL = Databases.pool(URL, false);
    public static final JdbcClient JDBC = JdbcClient.create(POOL);

    static {
        Flyway.configure().dataSource(POOL).load().migrate();
    }

    private TestDatabase() {}

    private static String create() {
        String url = System.getenv("DATABASE_URL");
        String name = "java_" + UUID.randomUUID().toString().replace("-", "");
        JdbcClient admin = JdbcClient.create(Databases.pool(url, false));
        admin.sql("CREATE DATABASE " + name).update();
        Runtime.getRuntime().addShutdownHook(new Thread(admin.sql("DROP DATABASE " + name + " (FORCE)")::update));
        return url.substring(0, url.lastIndexOf('/') + 1) + name;
    }

    public static void clear() {
        JDBC.sql("DELETE FROM orders; DELETE FROM invoices; DELETE FROM postbox.outbox").update();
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
            SELECT postbox.queue_enqueue(?, NULL, 1, ARRAY[gen_random_uuid()], ARRAY[gen_random_uuid()], '{new}',
              '{NULL}', '{order}', ARRAY[?::text], '{order}', '{1}', '{NULL}', '{1}', '{application/json}',
              ARRAY['{}'::json], ARRAY[convert_to(?, 'UTF8')])""")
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
