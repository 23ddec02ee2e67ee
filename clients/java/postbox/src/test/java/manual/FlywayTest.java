package manual;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import java.sql.SQLException;
import java.util.UUID;
import javax.sql.DataSource;
import org.flywaydb.core.Flyway;
import org.junit.jupiter.api.Test;
import org.springframework.jdbc.core.simple.JdbcClient;
import postbox.Postbox;
import postbox.Schema;
import postbox.Transactions;
import testkit.NeedsDatabase;
import testkit.TestServer;

/** Runs the page's migration. */
@NeedsDatabase
class FlywayTest {
    @Test
    void theSetupTurnsCommitOrderOnAndCanRunAgain() throws SQLException {
        DataSource database = TestServer.createDatabase();
        Flyway.configure().dataSource(database).load().migrate();

        JdbcClient jdbc = JdbcClient.create(database);
        assertThat(jdbc.sql("SELECT postbox.commit_order()").query(Boolean.class).single()).isTrue();
        Transactions.of(database).run(tx -> tx.createStatement().execute(Schema.setup("postgres")));
        assertThat(jdbc.sql("SELECT postbox.commit_order()").query(Boolean.class).single()).isTrue();

        Postbox postbox = Postbox.create();
        boolean isNew = Transactions.of(database).run(tx -> {
            UUID id = postbox.publish(tx, new OrderPlaced(42, 10));
            return postbox.once(tx, "hooks", id.toString());
        });
        assertThat(isNew).isTrue();

        String routines = "SELECT routine_name FROM information_schema.routines WHERE routine_schema = 'postbox'";
        assertThat(jdbc.sql(routines).query(String.class).list()).contains("declare_consumer");
    }

    @Test
    void theSetupOfMySqlHasNoCommitOrderAndSqliteHasNoSetup() {
        assertThat(Schema.setup("mysql"))
            .contains(Schema.sql("mysql", "queue"), Schema.sql("mysql", "outbox"))
            .doesNotContain("set_commit_order");
        assertThatThrownBy(() -> Schema.setup("sqlite")).hasMessageContaining("has no queue");
    }
}
