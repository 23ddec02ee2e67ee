package library;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static testkit.TestDatabase.POOL;

import com.zaxxer.hikari.HikariDataSource;
import java.math.BigDecimal;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.util.List;
import java.util.Map;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.springframework.jdbc.core.JdbcTemplate;
import postbox.InvalidEventException;
import postbox.NotInTransactionException;
import postbox.NotInstalledException;
import postbox.PayloadTooLargeException;
import postbox.Postbox;
import postbox.Schedule;
import testkit.NeedsDatabase;
import testkit.TestMySql;

/** Storing and removing schedules on each database. */
@NeedsDatabase
class ScheduleTest {
    private static final Schedule NIGHTLY = Schedule.of("nightly", "0 3 * * *", "report.due");

    private final Postbox postbox = Postbox.create();

    @Test
    void aScheduleFollowsItsTransactionOnPostgres() throws SQLException {
        checkChanges(POOL, "postbox");
    }

    @Test
    void aScheduleFollowsItsTransactionOnMySql() throws SQLException {
        try (TestMySql database = TestMySql.create("outbox")) {
            checkChanges(database.source(), database.schema());
        }
    }

    @Test
    void invalidSchedulesAreRefusedOnPostgres() throws SQLException {
        checkRefusals(POOL, "postbox");
    }

    @Test
    void invalidSchedulesAreRefusedOnMySql() throws SQLException {
        try (TestMySql database = TestMySql.create("outbox")) {
            checkRefusals(database.source(), database.schema());
        }
    }

    @Test
    void anEmojiSurvivesANarrowCharacterSet() throws SQLException {
        try (TestMySql database = TestMySql.create("outbox"); HikariDataSource pool = new HikariDataSource()) {
            pool.setDataSource(database.source());
            pool.setConnectionInitSql("SET NAMES utf8mb3");

            try (Connection tx = begin(pool)) {
                postbox.withSchema(database.schema()).storeSchedule(tx, NIGHTLY.withJsonText("[\"📦\"]"));
                tx.commit();
            }

            assertThat(stored(database.source(), database.schema())).singleElement().asString().contains("📦");
        }
    }

    @Test
    void aScheduleNeedsATransactionAndTheSchema() throws SQLException {
        try (Connection tx = POOL.getConnection()) {
            assertThatThrownBy(() -> postbox.storeSchedule(tx, NIGHTLY)).isInstanceOf(NotInTransactionException.class);
            assertThatThrownBy(() -> postbox.removeSchedule(tx, "a")).isInstanceOf(NotInTransactionException.class);

            tx.setAutoCommit(false);
            assertThatThrownBy(() -> postbox.withSchema("missing").storeSchedule(tx, NIGHTLY))
                .isInstanceOf(NotInstalledException.class);
        }
    }

    @Test
    void sqliteHasNoSchedules() throws SQLException {
        try (Connection tx = DriverManager.getConnection("jdbc:sqlite::memory:")) {
            tx.setAutoCommit(false);

            assertThatThrownBy(() -> postbox.storeSchedule(tx, NIGHTLY))
                .isInstanceOf(SQLFeatureNotSupportedException.class).hasMessageContaining("SQLite has no schedules");
            assertThatThrownBy(() -> postbox.removeSchedule(tx, "nightly"))
                .isInstanceOf(SQLFeatureNotSupportedException.class);
        }
    }

    private void checkChanges(DataSource source, String schema) throws SQLException {
        Postbox inSchema = postbox.withSchema(schema);
        Schedule changed = NIGHTLY.withJson(Map.of("limit", new BigDecimal("1.10"))).withZone("Europe/Berlin");

        try (Connection tx = begin(source)) {
            inSchema.storeSchedule(tx, NIGHTLY);
            tx.rollback();
            assertThat(stored(source, schema)).isEmpty();

            inSchema.storeSchedule(tx, NIGHTLY);
            tx.commit();
            assertThat(stored(source, schema)).containsExactly("nightly|0 3 * * *|report.due|{}|UTC");

            inSchema.storeSchedule(tx, changed);
            inSchema.removeSchedule(tx, "unknown");
            tx.commit();
            assertThat(stored(source, schema))
                .containsExactly("nightly|0 3 * * *|report.due|{\"limit\":\"1.10\"}|Europe/Berlin");

            inSchema.removeSchedule(tx, "nightly");
            tx.commit();
            assertThat(stored(source, schema)).isEmpty();
        }
    }

    private void checkRefusals(DataSource source, String schema) throws SQLException {
        Postbox inSchema = postbox.withSchema(schema);
        Schedule withSeconds = Schedule.of("nightly", "0 0 3 * * *", "report.due");

        try (Connection tx = begin(source)) {
            assertThatThrownBy(() -> inSchema.storeSchedule(tx, withSeconds))
                .hasMessageContaining("five fields").hasFieldOrPropertyWithValue("SQLState", "PB012");
            tx.rollback();

            assertThatThrownBy(() -> inSchema.storeSchedule(tx, NIGHTLY.withJson(Double.NaN)))
                .isInstanceOf(InvalidEventException.class);
            assertThatThrownBy(() -> inSchema.storeSchedule(tx, NIGHTLY.withJson("x".repeat(1_000_000))))
                .isInstanceOf(PayloadTooLargeException.class);
        }
    }

    private static Connection begin(DataSource source) throws SQLException {
        Connection tx = source.getConnection();
        tx.setAutoCommit(false);
        return tx;
    }

    private static List<String> stored(DataSource source, String schema) {
        String sql = "SELECT concat_ws('|', name, cron, event_type, payload, zone) FROM " + schema + ".schedule";
        return new JdbcTemplate(source).queryForList(sql, String.class);
    }
}
