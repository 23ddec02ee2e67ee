package conformance;

import com.fasterxml.jackson.databind.JsonNode;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import postbox.Middleware;

/** The settings in the request {@code work}. */
record WorkRequest(JsonNode request) {
    String consumer() {
        return Wire.text(request, "consumer");
    }

    int concurrency() {
        return request.get("concurrency").asInt();
    }

    Optional<Integer> batch() {
        return Optional.of(request.path("batch")).filter(JsonNode::isNumber).map(JsonNode::asInt);
    }

    Kind kind() {
        return switch (request.path("list").asText("")) {
            case "with_transaction" -> Kind.LIST;
            case "without_transaction" -> Kind.LIST_WITHOUT_TRANSACTION;
            default -> Kind.SINGLE;
        };
    }

    Optional<String> rate() {
        return Optional.ofNullable(request.path("rate").textValue());
    }

    Optional<String> order() {
        return Optional.ofNullable(request.path("order").textValue());
    }

    boolean endsWhenEmpty() {
        return request.path("until_empty").asBoolean();
    }

    boolean hasOwnSession() {
        return request.path("own_session").asBoolean();
    }

    boolean hasCalls() {
        return request.path("without_transaction").asBoolean();
    }

    Optional<Duration> deadline(String name) {
        return Optional.of(request.path(name + "_s"))
            .filter(JsonNode::isNumber)
            .map(seconds -> Duration.ofMillis(Math.round(seconds.asDouble() * 1000)));
    }

    List<Middleware> middleware() {
        return request.path("middleware").asBoolean() ? List.of(logging("outer"), logging("inner")) : List.of();
    }

    private static Middleware logging(String name) {
        return (_, _, next) -> {
            System.err.println("before " + name);
            next.run();
            System.err.println("after " + name);
        };
    }

    /** What the consumer's handlers take. */
    enum Kind { SINGLE, LIST, LIST_WITHOUT_TRANSACTION }
}
