package manual;

import static org.assertj.core.api.Assertions.assertThat;
import static testkit.TestDatabase.column;

import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.time.Duration;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import postbox.Handlers;
import postbox.Postbox;
import postbox.Transactions;
import postbox.Worker;
import testkit.NeedsDatabase;
import testkit.TestDatabase;

/** Runs the page's examples without Spring. */
@NeedsDatabase
class PlainTest {
    private final DataSource dataSource = TestDatabase.POOL;

    @Test
    void anOrderIsPublishedAndHandled() throws SQLException {
        TestDatabase.clear();
        TestDatabase.register("ledger");

        Postbox postbox = Postbox.create().withStrict(true);

        Transactions.of(dataSource).run(tx -> {
            insert(tx, "orders", 42, 10);
            return postbox.publish(tx, new OrderPlaced(42, 10));
        });

        Handlers handlers = Handlers.create()
            .on(OrderPlaced.class, (tx, order, message) -> insert(tx, "invoices", order.id(), order.total()));
        Worker worker = postbox.worker(dataSource, "ledger", handlers)
            .concurrency(4).timeout(Duration.ofSeconds(60)).shutdownTimeout(Duration.ofSeconds(20)).start();
        Runtime.getRuntime().addShutdownHook(new Thread(worker::close));

        try (worker) {
            TestDatabase.enqueue("ledger", "order.placed", column("SELECT payload FROM postbox.outbox").get(0));
            TestDatabase.eventually(() -> assertThat(column("SELECT order_id FROM invoices")).containsExactly("42"));
        }
    }

    private static void insert(Connection tx, String table, long id, long total) throws SQLException {
        try (PreparedStatement statement = tx.prepareStatement("INSERT INTO " + table + " VALUES (?, ?)")) {
            statement.setLong(1, id);
            statement.setLong(2, total);
            statement.executeUpdate();
        }
    }
}
