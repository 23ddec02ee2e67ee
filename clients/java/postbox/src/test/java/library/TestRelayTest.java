package library;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static testkit.TestDatabase.POOL;

import java.io.IOException;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.atomic.AtomicBoolean;
import org.junit.jupiter.api.Test;
import postbox.Event;
import postbox.Handlers;
import postbox.Message;
import postbox.Postbox;
import postbox.Schema;
import postbox.TestRelay;
import testkit.NeedsDatabase;
import testkit.TestMySql;

/** The test relay on each database. */
@NeedsDatabase
class TestRelayTest {
    private static final Event PLACED = Event.of("order", "1", "placed").withJson("é");
    private static final Event REMINDED = Event.of("order", "1", "reminded").withDelay(Duration.ofDays(2));
    private static final Instant CREATED_AT = Instant.parse("2024-05-06T07:08:09.123Z");

    @Test
    void onPostgres() throws Exception {
        try (Connection connection = POOL.getConnection()) {
            check(Postbox.create(), connection);
        }
    }

    @Test
    void onMySql() throws Exception {
        try (TestMySql mySql = TestMySql.create("outbox"); Connection connection = mySql.source().getConnection()) {
            check(Postbox.create().withSchema(mySql.schema()), connection);
        }
    }

    @Test
    void onSqlite() throws Exception {
        try (Connection connection = sqlite()) {
            check(Postbox.create(), connection);
        }
    }

    @Test
    void aCycleIsAnError() throws Exception {
        Postbox postbox = Postbox.create();
        List<Event> more = Collections.nCopies(10_000, Event.of("order", "1", "other"));
        Handlers handlers = Handlers.create().on("placed", 1, (tx, _) -> {
            postbox.publishAll(tx, more);
            postbox.publish(tx, PLACED);
        });

        try (Connection tx = POOL.getConnection()) {
            tx.setAutoCommit(false);
            TestRelay relay = new TestRelay(tx, postbox.consumer(POOL, "echo", handlers));

            postbox.publish(tx, PLACED);
            assertThatThrownBy(relay::drain).hasMessageContaining("cycle");
        }
    }

    private static void check(Postbox postbox, Connection connection) throws Exception {
        for (boolean commits : List.of(true, false)) {
            List<String> mails = new ArrayList<>();
            Handlers mail = Handlers.create().fallbackWithoutTransaction(message -> mails.add(message.eventType()));

            AtomicBoolean fails = new AtomicBoolean(true);
            Handlers billing = Handlers.create().on("placed", 1, (tx, message) -> {
                assertThat(message.json(String.class)).isEqualTo("é");
                assertThat(message.publishedAt()).isEqualTo(CREATED_AT);
                assertThat(message.isBackfill()).isFalse();
                postbox.publishAll(tx, List.of(REMINDED, Event.of("order", "1", "billed")));
                if (fails.getAndSet(false)) {
                    throw new IOException("it failed");
                }
            });

            connection.setAutoCommit(false);
            TestRelay relay = new TestRelay(
                connection, postbox.consumer(POOL, "mail", mail), postbox.consumer(POOL, "billing", billing));
            relay.advance(Duration.ofDays(7));
            backdate(connection, postbox.publish(connection, PLACED));
            connection.setAutoCommit(commits);

            assertThatThrownBy(relay::drain).hasMessage("it failed");
            assertThat(relay.drain()).map(Message::eventType).containsExactly("placed", "billed");

            relay.advance(Duration.ofDays(1));
            assertThat(relay.drain()).isEmpty();

            relay.advance(Duration.ofDays(1));
            assertThat(relay.drain()).hasSize(1);
            assertThat(mails).containsExactly("placed", "billed", "reminded");
        }
        connection.rollback();
    }

    private static void backdate(Connection tx, UUID eventId) throws SQLException {
        String assignment = switch (tx.getMetaData().getDatabaseProductName()) {
            case "PostgreSQL" -> "postbox.outbox SET created_at = '" + CREATED_AT + "'";
            case "SQLite" -> "postbox_outbox SET created_at = " + CREATED_AT.toEpochMilli();
            default -> "outbox SET created_at = '2024-05-06 07:08:09.123'";
        };

        try (Statement statement = tx.createStatement()) {
            statement.executeUpdate("UPDATE " + assignment + " WHERE event_id = '" + eventId + "'");
        }
    }

    private static Connection sqlite() throws SQLException {
        Connection connection = DriverManager.getConnection("jdbc:sqlite::memory:");
        connection.createStatement().executeUpdate(Schema.sql("sqlite", "outbox"));
        return connection;
    }
}
