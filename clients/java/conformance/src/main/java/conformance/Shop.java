package conformance;

import com.fasterxml.jackson.databind.JsonNode;
import jakarta.servlet.http.HttpServletResponse;
import java.sql.SQLException;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import postbox.Event;
import postbox.IdempotencyFilter;
import postbox.Message;
import postbox.Postbox;
import postbox.Received;
import postbox.RetryLaterException;
import postbox.Transactions;

/** The handlers that the suite describes, for every adapter. */
final class Shop {
    private Shop() {}

    static void handleTyped(Session session, OrderPlaced order, Message message) throws SQLException {
        session.insertEffect(message.eventId(), order.total() + "|" + order.note());
    }

    static void handleRaw(Session session, Message message) throws SQLException {
        session.insertEffect(message.eventId(), Wire.result(message).put("attempts", message.attempts()).toString());
        if (message.headers().containsKey("sql")) {
            session.sql(message.headers().get("sql"));
        }
        switch (message.headers().getOrDefault("act", "")) {
            case "forward" -> session.publish(Event.of("raw", "forwarded", "forwarded"));
            case "fail" -> throw new IllegalStateException("it failed");
            case "later" -> throw new RetryLaterException(Duration.ofHours(1), "not now");
            case "crash" -> Driver.crash();
            default -> { }
        }
    }

    /** The session is null if the handler has no transaction. */
    static void handleList(Session session, List<Received<Object>> events) throws SQLException, InterruptedException {
        List<String> ids = events.stream().map(received -> received.message().eventId()).toList();
        System.err.println("list " + String.join(",", ids) + ";");

        for (Received<Object> received : events) {
            switch (received.event()) {
                case OrderPlaced order when session == null -> System.err.println("typed " + order.total() + ";");
                case OrderPlaced order -> handleTyped(session, order, received.message());
                case Message script -> new Script(session).handle(script);
                default -> throw new IllegalArgumentException("unknown event " + received);
            }
        }
    }

    static IdempotencyFilter filter(Postbox postbox, Transactions transactions, Duration patience, boolean hasTenant) {
        IdempotencyFilter filter = new IdempotencyFilter(postbox, transactions, "order.place").withPatience(patience);
        return hasTenant ? filter.withTenant(request -> request.getHeader("X-Tenant")) : filter;
    }

    /** Sets the status and the headers, and returns the body. */
    static Map<String, String> place(Session session, JsonNode request, HttpServletResponse response)
            throws SQLException {
        String note = Wire.text(request, "note");
        String eventId = session.publish(new OrderPlaced("1", 1, note)).toString();
        session.insertEffect(eventId, note);
        session.audit("order", "1", "placed", Map.of());
        if (request.hasNonNull("sql")) {
            session.sql(Wire.text(request, "sql"));
        }
        if (request.path("fail").asBoolean()) {
            throw new IllegalStateException("it failed");
        }
        response.setStatus(request.path("status").asInt(201));
        response.setHeader("Location", "/orders/1");
        response.setHeader("Set-Cookie", "session=1");
        return Map.of("event_id", eventId, "note", note);
    }
}
