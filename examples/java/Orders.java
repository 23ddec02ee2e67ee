import static com.fasterxml.jackson.databind.DeserializationFeature.*;

import com.fasterxml.jackson.databind.ObjectMapper;
import com.sun.net.httpserver.*;
import com.zaxxer.hikari.HikariDataSource;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.security.MessageDigest;
import java.sql.*;
import java.util.*;
import java.util.concurrent.Executors;

/**
 * An order service: POST /orders places an order, and a consumer adds up what each customer has spent.
 * Kill it at any instant and start it again: no order is lost, and none is placed or billed twice.
 */
public final class Orders {
    static final String TABLES = """
        CREATE TABLE IF NOT EXISTS orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, customer varchar(200) NOT NULL, total bigint NOT NULL);
        CREATE TABLE IF NOT EXISTS spent (customer varchar(200) PRIMARY KEY, total numeric NOT NULL);""";

    /** What the database says of a request that it refuses. Any other error may be over soon: 503, and the client tries again. */
    static final Map<String, Integer> REFUSED = Map.of(
        "55P03", 409,   // the first request with this key is still being worked on
        "PB006", 422,   // the key was used for another body
        "PB007", 400);  // no key, or too long a one

    static final Map<String, String> ENV = System.getenv();
    /** Newer producers may add fields, and 10.5 is no whole number. */
    static final ObjectMapper JSON = new ObjectMapper().disable(FAIL_ON_UNKNOWN_PROPERTIES, ACCEPT_FLOAT_AS_INT);
    static final HikariDataSource pool = new HikariDataSource();

    record Order(String customer, Long total) {}
    interface Work<T> { T in(Connection db) throws Exception; }
    interface Effect { void of(Map<String, String> headers, String payload) throws Exception; }

    /** Commits what the work did, or nothing of it where it throws: a connection that goes back without a commit is rolled back. */
    static <T> T transaction(Work<T> work) throws Exception {
        try (var db = pool.getConnection()) {
            T result = work.in(db);
            db.commit();
            return result;
        }
    }

    /** The first column of a statement's only row, as text; null, where it has no rows to give. */
    static String one(Connection db, String sql, Object... values) throws SQLException {
        try (var statement = db.prepareStatement(sql)) {
            for (int i = 0; i < values.length; i++) statement.setObject(i + 1, values[i]);
            if (!statement.execute()) return null;
            var rows = statement.getResultSet(); // ends with its statement
            rows.next();
            return rows.getString(1);
        }
    }

    /** Places the order once, however often the request comes. Each time the answer is the same. */
    static String place(String key, byte[] body) throws Exception {
        var order = JSON.readValue(body, Order.class);
        if (order.customer == null || order.total == null) throw new IOException("an order has a customer and a total");
        var data = JSON.writeValueAsString(order);
        var hash = HexFormat.of().formatHex(MessageDigest.getInstance("SHA-256").digest(body));
        return transaction(db -> {
            var answer = one(db, "SELECT response FROM postbox.begin_request('order.place', ?, ?)", key, hash);
            if (answer != null) return answer; // the one that the request had
            var id = one(db, "INSERT INTO orders (customer, total) VALUES (?, ?) RETURNING id", order.customer, order.total);
            one(db, "SELECT postbox.audit('order', ?, 'placed', ?::json)", id, data);
            one(db, "SELECT postbox.publish('order', ?, 'order.placed', ?::json)", id, data);
            answer = JSON.writeValueAsString(Map.of("order", id));
            one(db, "SELECT postbox.finish_request('order.place', ?, ?::json)", key, answer);
            return answer;
        });
    }

    /** Adds the order to what its customer has spent. An event can come again: only the first time it is accepted. */
    static void bill(Map<String, String> headers, String payload) throws Exception {
        if (!Objects.requireNonNull(headers.get("event_type"), "no event_type").equals("order.placed")) return; // all that happens to orders comes here
        transaction(db -> one(db, """
            INSERT INTO spent SELECT * FROM json_to_record(?::json) AS o (customer text, total bigint)
            WHERE (SELECT postbox.accept('billing', ?::uuid))
            ON CONFLICT (customer) DO UPDATE SET total = spent.total + excluded.total""", payload, headers.get("event_id")));
    }

    static void answer(HttpExchange request) throws IOException {
        int status = 201;
        String answer;
        try {
            answer = place(request.getRequestHeaders().getFirst("Idempotency-Key"), request.getRequestBody().readAllBytes());
        } catch (Exception error) {
            var state = error instanceof SQLException sql ? "" + sql.getSQLState() : "22"; // data that no table takes
            status = state.startsWith("22") ? 400 : REFUSED.getOrDefault(state, 503);
            answer = JSON.writeValueAsString(Map.of("error", String.valueOf(error.getMessage())));
        }
        request.sendResponseHeaders(status, 0);
        request.getResponseBody().write(answer.getBytes("UTF-8"));
        request.close();
    }

    public static void main(String... args) throws Exception {
        pool.setJdbcUrl(ENV.getOrDefault("JDBC_URL", "jdbc:postgresql://localhost/shop"));
        pool.setAutoCommit(false);
        transaction(db -> db.createStatement().execute(TABLES));
        var server = HttpServer.create(new InetSocketAddress("127.0.0.1", Integer.parseInt(ENV.getOrDefault("PORT", "8080"))), 0);
        server.createContext("/orders", Orders::answer);
        server.setExecutor(Executors.newFixedThreadPool(10));
        server.start();
        Kafka.consume(Orders::bill);
    }
}
