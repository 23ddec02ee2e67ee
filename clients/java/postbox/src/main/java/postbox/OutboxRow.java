package postbox;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Duration;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.UUID;
import java.util.regex.Pattern;

/** An event that is validated and serialized, and has its id and its context headers. No SQL has run yet. */
record OutboxRow(UUID id, Event.Fields event, String json, Map<String, String> headers, Long availableMicros) {
    /** Keeps a time within the year 9999, which all databases support. */
    private static final Duration AVAILABLE_MAX = Duration.ofDays(8_000 * 365);
    private static final Pattern HTTP_TOKEN = Pattern.compile("[-!#$%&'*+.^_`|~0-9A-Za-z]+");
    /** The relay sets these headers. */
    static final Set<String> HEADERS_RESERVED = Set.of(
        "event_id", "event_type", "aggregate_type", "content_type", "schema_version", "aggregate_seq", "replay",
        "tombstone", "ce_specversion", "ce_id", "ce_source", "ce_type", "ce_subject", "ce_time", "ce_datacontenttype",
        "ce_schemaversion", "ce_sequence", "ce_replay");

    static OutboxRow of(Event source, Json json) throws InvalidEventException {
        Event.Fields event = source.fields;
        checkNames(event);
        String payload = event.json != null ? json.write(event.json) : event.jsonText;
        if (event.jsonText != null) {
            Json.check(payload);
        }
        require(payload == null || event.binary == null,
            "the event has both a JSON and a binary payload; hint: set only one");
        checkText("payload", payload);

        Map<String, String> headers = new TreeMap<>(event.headers);
        Tracing.inject(headers);
        Correlation.current().ifPresent(id -> headers.putIfAbsent(Correlation.HEADER, id));
        for (var header : headers.entrySet()) {
            checkHeader(header.getKey(), header.getValue());
        }
        return new OutboxRow(event.id != null ? event.id : EventIds.create(), event, payload, headers, micros(event));
    }

    String contentType() {
        if (event.contentType != null) {
            return event.contentType;
        }
        return event.binary == null ? "application/json" : "application/octet-stream";
    }

    String headersJson() {
        return headers.isEmpty() ? "{}" : Json.writeOwn(headers);
    }

    byte[] payload() {
        return json != null ? json.getBytes(UTF_8) : event.binary;
    }

    void checkSize(int bytesMax) throws PayloadTooLargeException {
        byte[] payload = payload();
        if (payload != null && payload.length > bytesMax) {
            throw new PayloadTooLargeException("the payload is " + payload.length + " bytes, over the limit of "
                + bytesMax + "; hint: store large content elsewhere and publish a reference to it", null);
        }
    }

    private static void checkNames(Event.Fields event) throws InvalidEventException {
        require(event.aggregateType != null && !event.aggregateType.isEmpty(), "the event has no aggregate type");
        require(event.aggregateId != null, "the event has no aggregate id");
        require(event.eventType != null && !event.eventType.isEmpty(), "the event has no event type");
        require(!"".equals(event.destination), "the destination is empty; hint: omit it to use the relay's routes");
        checkText("aggregate type", event.aggregateType);
        checkText("aggregate id", event.aggregateId);
        checkText("event type", event.eventType);
        checkText("destination", event.destination);
        checkText("content type", event.contentType);
        String type = event.contentType;
        if (type != null && (type.isEmpty() || type.chars().anyMatch(Character::isISOControl))) {
            throw new InvalidEventException("the content type is empty or contains a control character", "PB003", null);
        }
    }

    /** A driver would replace half of a surrogate pair with a question mark. */
    private static void checkText(String field, String text) throws InvalidEventException {
        int at = 0;
        while (text != null && at < text.length()) {
            int point = text.codePointAt(at);
            if (point == 0 || point >= Character.MIN_SURROGATE && point <= Character.MAX_SURROGATE) {
                throw new InvalidEventException("the event's " + field
                    + " contains a NUL or half of a surrogate pair; hint: remove or encode it", "PB004", null);
            }
            at += Character.charCount(point);
        }
    }

    private static void checkHeader(String name, String value) throws InvalidEventException {
        String reason;
        if (!HTTP_TOKEN.matcher(name).matches()) {
            reason = "the name is not an HTTP token; hint: use ASCII letters, digits, `-`, `_` and `.`";
        } else if (HEADERS_RESERVED.contains(name.toLowerCase(Locale.ROOT).replace('-', '_'))) {
            reason = "the name is reserved by postbox; hint: choose another name";
        } else if (value.indexOf('\r') >= 0 || value.indexOf('\n') >= 0) {
            reason = "the value contains a line break; hint: remove or encode it";
        } else {
            checkText("header " + name, value);
            return;
        }
        throw new InvalidEventException("header " + Json.writeOwn(name) + " cannot be sent: " + reason, "PB003", null);
    }

    private static Long micros(Event.Fields event) throws InvalidEventException {
        Duration available = event.available;
        if (available == null) {
            return null;
        }
        require(available.compareTo(AVAILABLE_MAX) <= 0,
            "the event is delayed by thousands of years; hint: check the unit of the delay");
        return available.isNegative() ? 0 : available.getSeconds() * 1_000_000 + available.getNano() / 1_000;
    }

    private static void require(boolean condition, String problem) throws InvalidEventException {
        if (!condition) {
            throw new InvalidEventException(problem, "PB004", null);
        }
    }
}
