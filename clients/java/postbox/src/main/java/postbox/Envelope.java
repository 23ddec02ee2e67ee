package postbox;

import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;

import java.net.URLDecoder;
import java.time.Instant;
import java.util.Base64;
import java.util.HashMap;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.Set;

/** Takes an event out of a message. It first rewrites every envelope into plain headers and a bare payload. */
final class Envelope {
    /** These headers become properties of the message. */
    private static final Set<String> CONSUMED =
        Set.of("event_type", "aggregate_type", "aggregate_seq", "schema_version", "content_type", "content-type");

    private final Map<String, String> headers = new HashMap<>();
    private final String key;
    private byte[] body;
    /** A webhook's signature covers this header and no other, so it overrides every other id. */
    private String webhookId;

    Envelope(Map<String, String> received, byte[] body, String key) {
        this.key = key;
        this.body = body == null ? null : body.clone();
        boolean isWebhook = received.keySet().stream().anyMatch("webhook-id"::equalsIgnoreCase);
        received.forEach((name, value) -> add(name, isWebhook && value != null ? asSent(value) : value));
        // Where messages have keys, postbox packs nothing, and these headers would be the application's.
        if (key == null) {
            unpack();
        }
        if (isStructured()) {
            openCloudEvent();
        }
    }

    /** A webhook's headers are UTF-8, but servlet containers read them as Latin-1. */
    private static String asSent(String value) {
        String repaired = new String(value.getBytes(ISO_8859_1), UTF_8);
        return new String(repaired.getBytes(UTF_8), ISO_8859_1).equals(value) ? repaired : value;
    }

    /** HTTP spells postbox's headers with dashes and in any case, and percent-encodes some of their values. */
    private void add(String name, String value) {
        if (value == null) {
            return;
        }
        String lower = name.toLowerCase(Locale.ROOT);
        String plain = lower.replace('-', '_');
        if (lower.equals("webhook-id")) {
            addWebhookId(value);
        } else if (lower.startsWith("ce-") || lower.equals("aggregate-id")) {
            headers.put(plain, percentDecode(value));
        } else if (lower.equals("content-type") || lower.equals("id")) {
            headers.put(lower, value);
        } else {
            headers.put(OutboxRow.HEADERS_RESERVED.contains(plain) ? plain : name, value);
        }
    }

    private void addWebhookId(String id) {
        if (webhookId != null && !webhookId.equals(id)) {
            throw new BadMessageException("the message has two different headers webhook-id", null);
        }
        webhookId = id;
    }

    /** Undoes postbox's format for brokers that limit headers or bodies. */
    private void unpack() {
        String packed = headers.remove("postbox_headers");
        if (packed != null) {
            Json.headers(packed).forEach(this::add);
        }
        String encoding = headers.remove("postbox_encoding");
        if ("empty".equals(encoding)) {
            body = new byte[0];
        } else if ("base64".equals(encoding) && body != null) {
            body = base64(new String(body, UTF_8));
        } else if (encoding != null) {
            throw new BadMessageException("the header postbox_encoding is unknown to this release", null);
        }
    }

    /** Where a broker has no content type, only the document itself tells. */
    private boolean isStructured() {
        if (headers.containsKey("ce_id")) {
            return false;
        }
        if (headers.getOrDefault("content-type", "").startsWith("application/cloudevents+json")) {
            return true;
        }
        try {
            return find("event_id", "id") == null && body != null && Json.members(body).containsKey("specversion");
        } catch (BadMessageException notAnObject) {
            return false;
        }
    }

    private void openCloudEvent() {
        Map<String, Json.Member> document = Json.members(body == null ? new byte[0] : body);
        Json.Member data = document.remove("data");
        Json.Member binary = document.remove("data_base64");
        headers.remove("content-type");
        document.forEach((name, value) -> {
            if (!value.json().equals("null")) {
                headers.put("ce_" + name, value.text());
            }
        });
        if (data != null) {
            String type = headers.getOrDefault("ce_datacontenttype", "application/json").toLowerCase(Locale.ROOT);
            body = (type.contains("json") ? data.json() : data.text()).getBytes(UTF_8);
        } else {
            body = binary == null ? null : base64(binary.text());
        }
    }

    Message message(Json json) {
        // A webhook's signature covers no other header. Under another id, a copy of the request would count as new.
        String signed = key == null ? webhookId : null;
        String named = find("event_id", "ce_id", "id");
        String id = named != null ? named : signed;
        if (signed != null && !signed.equals(id)) {
            throw new BadMessageException("the header webhook-id differs from the event id", null);
        }
        if (id == null || id.isBlank()) {
            throw new BadMessageException("the message has no event id", null);
        }
        headers.remove("event_id");
        headers.remove("id", id);
        String aggregateId = key != null ? key : find("aggregate_id", "ce_subject");
        headers.remove("aggregate_id", aggregateId);
        boolean isTombstone = "true".equals(headers.remove("tombstone")) && (body == null || body.length == 0);

        Long version = number("schema_version", "ce_schemaversion");
        if (version != null && version != version.intValue()) {
            throw new BadMessageException("the message's schema_version is out of range", null);
        }
        String source = headers.getOrDefault("ce_source", "");
        String sourceType = source.startsWith("/") ? percentDecode(source.substring(1)) : source;
        String contentType = find("content_type", "ce_datacontenttype", "content-type");
        var metadata = new Message.Metadata(
            id,
            Objects.requireNonNullElse(find("event_type", "ce_type"), ""),
            headers.getOrDefault("aggregate_type", sourceType),
            Objects.requireNonNullElse(aggregateId, ""),
            number("aggregate_seq", "ce_sequence"),
            version == null ? 1 : version.intValue(),
            Objects.requireNonNullElse(contentType, "application/json"));
        headers.keySet().removeAll(CONSUMED);
        return new Message(metadata, headers, isTombstone ? null : body, Message.Delivery.first(Instant.now()), json);
    }

    /** Returns the first of these headers that is present, or null. */
    private String find(String... names) {
        for (String name : names) {
            if (headers.containsKey(name)) {
                return headers.get(name);
            }
        }
        return null;
    }

    /** CloudEvents allows any text in an extension, so a value there that is not a number is no error. */
    private Long number(String name, String extension) {
        String text = find(name, extension);
        try {
            return text == null ? null : Long.valueOf(text.strip());
        } catch (NumberFormatException _) {
            if (headers.containsKey(name)) {
                throw new BadMessageException("the message's " + name + " is not a whole number", null);
            }
            return null;
        }
    }

    /** Another producer may send a bare percent sign, and its text then stays as it is. */
    private static String percentDecode(String text) {
        try {
            return URLDecoder.decode(text.replace("+", "%2B"), UTF_8);
        } catch (IllegalArgumentException notEncoded) {
            return text;
        }
    }

    private static byte[] base64(String text) {
        try {
            return Base64.getDecoder().decode(text);
        } catch (IllegalArgumentException _) {
            throw new BadMessageException("the message's payload is not base64", null);
        }
    }
}
