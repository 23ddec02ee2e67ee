package shop;

import com.fasterxml.jackson.core.JsonProcessingException;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.security.MessageDigest;
import java.sql.SQLException;
import java.util.HexFormat;
import java.util.Map;
import java.util.Objects;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.core.NestedRuntimeException;
import org.springframework.dao.DataAccessException;
import org.springframework.http.HttpStatus;
import org.springframework.http.ResponseEntity;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.kafka.annotation.KafkaListener;
import org.springframework.kafka.listener.DefaultErrorHandler;
import org.springframework.transaction.TransactionException;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.util.backoff.FixedBackOff;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RequestHeader;
import org.springframework.web.bind.annotation.ResponseStatus;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.server.ResponseStatusException;

/**
 * An order service: POST /orders places an order, and a listener adds up what each customer has spent.
 *
 * <p>Kill it at any instant and start it again: no order is lost, and none is placed or billed twice.
 */
@SpringBootApplication
@RestController
public class Orders {
    /** What the database says of a request that it refuses. Any other error may be over soon: 503, and the client tries again. */
    static final Map<String, Integer> REFUSED = Map.of(
        "55P03", 409,   // the first request with this key is still being worked on
        "PB006", 422,   // the key was used for another body
        "PB007", 400);  // no key, or too long a one

    final JdbcClient db;
    final ObjectMapper json;

    record Order(String customer, Long total) {}

    Orders(JdbcClient db, ObjectMapper json) {
        this.db = db;
        this.json = json;
    }

    /** Places the order once, however often the request comes. Each time the answer is the same. An exception rolls all of it back. */
    @PostMapping(path = "/orders", produces = "application/json")
    @ResponseStatus(HttpStatus.CREATED)
    @Transactional(rollbackFor = Exception.class)
    public String place(@RequestHeader("Idempotency-Key") String key, @RequestBody byte[] body) throws Exception {
        var order = json.readValue(body, Order.class);
        if (order.customer == null || order.total == null) throw new ResponseStatusException(HttpStatus.BAD_REQUEST);
        var data = json.writeValueAsString(order);
        var hash = HexFormat.of().formatHex(MessageDigest.getInstance("SHA-256").digest(body));
        var answer = one("SELECT response FROM postbox.begin_request('order.place', ?, ?)", key, hash);
        if (answer != null) return answer; // the one that the request had
        var id = one("INSERT INTO orders (customer, total) VALUES (?, ?) RETURNING id", order.customer, order.total);
        one("SELECT postbox.audit('order', ?, 'placed', ?::json)", id, data);
        one("SELECT postbox.publish('order', ?, 'order.placed', ?::json)", id, data);
        answer = json.writeValueAsString(Map.of("order", id));
        one("SELECT postbox.finish_request('order.place', ?, ?::json)", key, answer);
        return answer;
    }

    /** Adds the order to what its customer has spent. An event can come again: only the first time it is accepted. */
    @KafkaListener(topics = "${TOPIC:order}", groupId = "${GROUP:billing}")
    @Transactional(rollbackFor = Exception.class)
    public void bill(ConsumerRecord<String, String> event) {
        var type = Objects.requireNonNull(header(event, "event_type"), "no event_type");
        if (!type.equals("order.placed")) return; // the topic has all that happens to orders
        db.sql("""
            INSERT INTO spent SELECT * FROM json_to_record(?::json) AS o (customer text, total bigint)
            WHERE (SELECT postbox.accept('billing', ?::uuid))
            ON CONFLICT (customer) DO UPDATE SET total = spent.total + excluded.total""")
            .params(event.value(), header(event, "event_id")).update();
    }

    static String header(ConsumerRecord<?, ?> event, String name) {
        var header = event.headers().lastHeader(name);
        return header == null || header.value() == null ? null : new String(header.value());
    }

    /** No event is left out: the next one waits. By default Spring gives one up after ten tries, some at once, and does not say what fails meanwhile. */
    @Bean
    DefaultErrorHandler again() {
        var handler = new DefaultErrorHandler(new FixedBackOff(1000, FixedBackOff.UNLIMITED_ATTEMPTS));
        handler.setClassifications(Map.of(), true);
        handler.setRetryListeners((event, error, tries) ->
            System.err.println("event " + header(event, "event_id") + " again in a second: " + error.getCause()));
        return handler;
    }

    /** The first column of a statement's only row, as text. */
    String one(String sql, Object... values) {
        return db.sql(sql).params(values).query((row, n) -> row.getString(1)).list().get(0);
    }

    @ExceptionHandler(JsonProcessingException.class)
    @ResponseStatus(HttpStatus.BAD_REQUEST)
    void noOrder() {}

    /** Of a statement, or of the transaction's begin or commit. */
    @ExceptionHandler({DataAccessException.class, TransactionException.class})
    ResponseEntity<String> refused(NestedRuntimeException error) {
        var state = error.getRootCause() instanceof SQLException sql ? "" + sql.getSQLState() : "";
        return ResponseEntity.status(state.startsWith("22") ? 400 : REFUSED.getOrDefault(state, 503)).build(); // 22: data that no table takes
    }

    public static void main(String... args) {
        SpringApplication.run(Orders.class, args);
    }
}
