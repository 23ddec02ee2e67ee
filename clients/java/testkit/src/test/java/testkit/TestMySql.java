package testkit;

import static org.assertj.core.api.Assertions.assertThat;
import static org.junit.jupiter.api.Assumptions.assumeFalse;

import java.net.URI;
import java.util.UUID;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import postbox.Schema;

/** A new database on the server that TEST_MYSQL_URL names. It has postbox's parts and the table {@code effect}. */
public record TestMySql(DriverManagerDataSource source, String schema) implements AutoCloseable {
    /** Skips the test if there is no server. */
    public static TestMySql create(String... parts) {
        String address = System.getenv().getOrDefault("TEST_MYSQL_URL", "");
        String missing = "TEST_MYSQL_URL is not set; hint: use the mysql:// URL of a user who may create databases";
        assumeFalse(address.isEmpty() && !"1".equals(System.getenv("TEST_REQUIRE_DATABASES")), missing);
        assertThat(address).withFailMessage(missing).isNotEmpty();

        URI server = URI.create(address);
        String[] login = server.getUserInfo().split(":", 2);
        String url = "jdbc:mariadb://" + server.getAuthority().replaceAll(".*@", "") + "/?allowMultiQueries=true";
        var source = new DriverManagerDataSource(url, login[0], login.length > 1 ? login[1] : "");
        var database = new TestMySql(source, "postbox_test_" + UUID.randomUUID().toString().replace("-", ""));

        for (String part : parts) {
            // The server finds the end of a routine without the command-line client's delimiters.
            String script = Schema.sql("mysql", part).replaceAll("(?m)^DELIMITER .*", "").replace(";;", ";");
            database.jdbc().execute(script.replace("`postbox`", database.schema()));
        }

        source.setUrl(url.replace("/?", "/" + database.schema() + "?"));
        database.jdbc().execute("CREATE TABLE effect (n int)");
        return database;
    }

    public JdbcTemplate jdbc() {
        return new JdbcTemplate(source);
    }

    /** Subscribes the consumer, and stores its only event. */
    public void enqueue(String consumer, String aggregateId) {
        jdbc().update("CALL subscribe(?)", consumer);
        jdbc().update("""
            INSERT INTO queue (consumer, lane, id, event_id, state, is_raw, received_at, topic, aggregate_type,
              aggregate_id, event_type, schema_version, content_type, headers)
            VALUES (?, 'a', 1, 'a', 'new', false, now(), 'order', 'order', ?, 'any', 1, 'text/plain', '{}')""",
            consumer, aggregateId);
        jdbc().update("""
            INSERT INTO queue_lane (consumer, lane, head, due_at)
            VALUES (?, 'a', 1, '2000-01-01')""", consumer);
    }

    @Override
    public void close() {
        jdbc().execute("DROP DATABASE " + schema);
    }
}
