package postbox;

import com.fasterxml.jackson.databind.JsonNode;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.time.Instant;
import java.time.OffsetDateTime;
import java.time.temporal.ChronoUnit;
import java.util.Map;
import java.util.Optional;
import java.util.OptionalLong;

/** An event as it was received by a {@link Worker}, decoded by {@link Postbox#decode}, or read by a test. */
public final class Message {
    private final Metadata metadata;
    private final Map<String, String> headers;
    private final byte[] payload;
    private final Delivery delivery;
    private final Json json;
    private final String consumer;

    Message(Metadata metadata, Map<String, String> headers, byte[] payload, Delivery delivery, Json json) {
        this(metadata, headers, payload, delivery, json, "");
    }

    private Message(
            Metadata metadata, Map<String, String> headers, byte[] payload, Delivery delivery, Json json,
            String consumer) {
        this.metadata = metadata;
        this.headers = Map.copyOf(headers);
        this.payload = payload;
        this.delivery = delivery;
        this.json = json;
        this.consumer = consumer;
    }

    /** Reads a row with the columns of {@code dispatch_leases} on MySQL. */
    static Message readLeased(ResultSet row, Json json) throws SQLException {
        return read(row, Delivery.read(row.getInt("attempts"), Json.readOwn(row.getString("status"))), json);
    }

    /** Reads a row of the outbox, whose column {@code created_us} has the microseconds since 1970. */
    static Message readPublished(ResultSet row, Json json) throws SQLException {
        Instant createdAt = Instant.EPOCH.plus(row.getLong("created_us"), ChronoUnit.MICROS);
        return read(row, Delivery.first(createdAt), json);
    }

    private static Message read(ResultSet row, Delivery delivery, Json json) throws SQLException {
        var metadata = new Metadata(row.getString("event_id"), row.getString("event_type"),
            row.getString("aggregate_type"), row.getString("aggregate_id"), Sql.nullableLong(row, "aggregate_seq"),
            row.getInt("schema_version"), row.getString("content_type"));
        Map<String, String> headers = Json.headers(row.getString("headers"));
        return new Message(metadata, headers, row.getBytes("payload"), delivery, json);
    }

    /** Reads an element of the array that {@code dispatch_leases} returns on PostgreSQL. The payload may be null. */
    static Message readLeased(JsonNode row, byte[] payload, Json json) {
        Long seq = row.hasNonNull("aggregate_seq") ? Long.valueOf(row.get("aggregate_seq").textValue()) : null;
        var metadata = new Metadata(row.get("event_id").textValue(), row.get("event_type").textValue(),
            row.get("aggregate_type").textValue(), row.get("aggregate_id").textValue(), seq,
            row.get("schema_version").intValue(), row.get("content_type").textValue());

        Map<String, String> headers = Json.headers(row.get("headers").textValue());
        return new Message(metadata, headers, payload, Delivery.read(row.get("attempts").intValue(), row), json);
    }

    /** Returns a copy that names the consumer. */
    Message of(String receiver) {
        return new Message(metadata, headers, payload, delivery, json, receiver);
    }

    /** Returns the consumer whose worker has taken the event. It is empty outside a worker. */
    public String consumer() {
        return consumer;
    }

    /** Returns the event id. Use it as the idempotency key of external calls, which a rollback does not undo. */
    public String eventId() {
        return metadata.eventId();
    }

    /** Returns the event type, such as {@code order.placed}. It is empty if the producer set none. */
    public String eventType() {
        return metadata.eventType();
    }

    /** Returns the aggregate type, such as {@code order}. It is empty if the producer set none. */
    public String aggregateType() {
        return metadata.aggregateType();
    }

    /** Returns the aggregate id. It is empty if the message has none. */
    public String aggregateId() {
        return metadata.aggregateId();
    }

    /** Returns the event's number within its aggregate, if the producer set one. */
    public OptionalLong aggregateSeq() {
        return metadata.aggregateSeq() == null ? OptionalLong.empty() : OptionalLong.of(metadata.aggregateSeq());
    }

    /** Returns the version of the payload's schema. */
    public int schemaVersion() {
        return metadata.schemaVersion();
    }

    /** Returns the payload's media type. */
    public String contentType() {
        return metadata.contentType();
    }

    /** Returns the headers that have not become one of the other properties. The map is unmodifiable. */
    public Map<String, String> headers() {
        return headers;
    }

    /** Returns a copy of the payload's bytes, or nothing for a tombstone. */
    public Optional<byte[]> payload() {
        return Optional.ofNullable(payload).map(byte[]::clone);
    }

    /** Returns the number of earlier attempts that failed. It is 0 outside a worker. */
    public int attempts() {
        return delivery.attempts();
    }

    /**
     * Returns when the event was written to the outbox. For a broker's message that a receiver has stored, it is the
     * message's time, or else its arrival. After {@link Postbox#decode}, it is the time of that call.
     */
    public Instant publishedAt() {
        return delivery.publishedAt();
    }

    /** Returns whether the event comes from a backfill, such as {@code consumers add --since}, or from a rebuild. */
    public boolean isBackfill() {
        return delivery.isBackfill();
    }

    /** Whether a rebuild delivers the event again, which repeats only the handler's own writes. */
    boolean isRepeat() {
        return delivery.isRepeat();
    }

    /**
     * Reads the JSON payload.
     *
     * @throws BadMessageException if the payload is absent or does not fit the class, or if the class is an
     *     {@link EventType} with another name or version than this event's
     */
    public <T> T json(Class<T> type) {
        EventType wanted = type.getAnnotation(EventType.class);
        if (wanted != null && !(wanted.name().equals(eventType()) && wanted.version() == schemaVersion())) {
            throw new BadMessageException(
                "the event is " + eventType() + " version " + schemaVersion() + ", not " + type.getName(), null);
        }
        if (payload == null) {
            throw new BadMessageException("the event has no payload for " + type.getName(), null);
        }
        return json.read(payload, type);
    }

    /** Omits the payload and the headers, which may contain secrets. */
    @Override
    public String toString() {
        return "Message[" + eventId() + " " + aggregateType() + "/" + aggregateId() + " " + eventType() + "]";
    }

    record Metadata(
        String eventId, String eventType, String aggregateType, String aggregateId, Long aggregateSeq,
        int schemaVersion, String contentType) {}

    /** What the queue knows about the event. */
    record Delivery(int attempts, Instant publishedAt, boolean isBackfill, boolean isRepeat) {
        /** Describes an event that does not come from the queue. */
        static Delivery first(Instant publishedAt) {
            return new Delivery(0, publishedAt, false, false);
        }

        private static Delivery read(int attempts, JsonNode values) {
            Instant publishedAt = OffsetDateTime.parse(values.get("published_at").textValue()).toInstant();
            return new Delivery(
                attempts, publishedAt, values.get("is_backfill").asBoolean(), values.get("is_repeat").asBoolean());
        }
    }
}
