package conformance;

import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.util.Arrays;
import java.util.Map;
import postbox.Postbox;

/** Publishes one event per transaction, with the library and in plain SQL, and prints the median rates per second. */
public final class Bench {
    /** Many short rounds expose both sides to the same noise. */
    private static final int ROUNDS = 101;
    private static final int ROUNDS_WARM_UP = 20;
    private static final int EVENTS_PER_ROUND = 100;

    private Bench() {}

    public static void main(String[] args) throws Exception {
        Postbox postbox = Postbox.create();
        double[] library = new double[ROUNDS];
        double[] sql = new double[ROUNDS];
        try (HikariDataSource pool = Databases.pool(args[0], false); Connection tx = pool.getConnection()) {
            tx.setAutoCommit(false);
            for (int round = -ROUNDS_WARM_UP; round < ROUNDS; round++) {
                library[Math.max(round, 0)] = rate(tx, order -> postbox.publish(tx, order));
                sql[Math.max(round, 0)] = rate(tx, order -> publishInSql(tx, order));
            }
        }
        System.out.println(Wire.JSON.writeValueAsString(Map.of("library", median(library), "sql", median(sql))));
    }

    private static void publishInSql(Connection tx, OrderPlaced order) throws Exception {
        String sql = "SELECT postbox.publish('order', ?, 'order.placed', ?::json, schema_version => 2)";
        try (PreparedStatement statement = tx.prepareStatement(sql)) {
            statement.setString(1, order.order());
            statement.setString(2, Wire.JSON.writeValueAsString(order));
            statement.execute();
        }
    }

    private static double rate(Connection tx, Publisher publisher) throws Exception {
        long start = System.nanoTime();
        for (int number = 0; number < EVENTS_PER_ROUND; number++) {
            publisher.publish(new OrderPlaced(Integer.toString(number), number, "a note"));
            tx.commit();
        }
        return EVENTS_PER_ROUND * 1e9 / (System.nanoTime() - start);
    }

    private static long median(double[] rates) {
        Arrays.sort(rates);
        return Math.round(rates[rates.length / 2]);
    }

    private interface Publisher {
        void publish(OrderPlaced order) throws Exception;
    }
}
