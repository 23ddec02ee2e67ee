package postbox;

import com.fasterxml.jackson.databind.ObjectMapper;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.UUID;
import javax.sql.DataSource;
import postbox.internal.EndedTransactions;
import postbox.internal.SideWrites;

/**
 * Publishes and deduplicates events in the caller's transaction, on PostgreSQL, MySQL, MariaDB or SQLite. An instance
 * holds no connection and is immutable, so create one and share it.
 *
 * <pre>{@code
 * connection.setAutoCommit(false);
 * // ... save the order ...
 * postbox.publish(connection, new OrderPlaced(42, 10));
 * connection.commit();
 * }</pre>
 *
 * <p>Every method with a parameter {@code tx} throws {@link NotInTransactionException} if that connection is in
 * autocommit mode, and {@link NotInstalledException} if postbox's schema is missing. Errors that are not postbox's own
 * pass unchanged. Roll back after any exception, because MySQL and SQLite would let you commit without the event.
 */
public final class Postbox {
    /** Most brokers limit a message to about 1 MB, and this leaves 16 KiB for the envelope and the headers. */
    private static final int PAYLOAD_BYTES_MAX = 1_000_000 - 16 * 1024;

    final Json json;
    final OwnerCheck ownerCheck;
    private final String schema;
    private final int payloadBytesMax;
    private final PostgresDialect postgres;

    private Postbox(String schema, OwnerCheck ownerCheck, Json json, int payloadBytesMax) {
        this.schema = schema;
        this.ownerCheck = ownerCheck;
        this.json = json;
        this.payloadBytesMax = payloadBytesMax;
        postgres = new PostgresDialect(schema);
    }

    /** Creates an instance for the schema {@code postbox}, whose JSON has dates and times as ISO 8601 text. */
    public static Postbox create() {
        return new Postbox("postbox", new OwnerCheck(false), new Json(new Jackson2Codec(Json.OWN)), PAYLOAD_BYTES_MAX);
    }

    /**
     * Returns a copy for another schema on PostgreSQL, database on MySQL or table prefix on SQLite, unquoted. On MySQL,
     * an instance without this setting refuses an outbox that belongs to another database than the connection's.
     */
    public Postbox withSchema(String name) {
        return new Postbox(name, new OwnerCheck(true), json, payloadBytesMax);
    }

    /**
     * Returns a copy that converts payloads with this mapper. Whatever its settings, reading ignores unknown fields,
     * and fails on a missing primitive or on a fraction in place of an integer. A {@code BigDecimal} is written as a
     * string, and a time keeps its offset.
     */
    public Postbox withObjectMapper(ObjectMapper mapper) {
        return withCodec(new Jackson2Codec(mapper));
    }

    Postbox withCodec(PayloadCodec codec) {
        return new Postbox(schema, ownerCheck, new Json(codec), payloadBytesMax);
    }

    /**
     * Returns a copy with another payload limit for MySQL and SQLite. The default is 983,616 bytes. On PostgreSQL, the
     * SQL function {@code payload_max} sets the limit instead.
     */
    public Postbox withPayloadBytesMax(int bytes) {
        return new Postbox(schema, ownerCheck, json, bytes);
    }

    /** Lets a handler write in other transactions. Those writes stay if it fails, and its retry repeats them. */
    public <E extends Exception> void outsideTransaction(Action<E> action) throws E {
        SideWrites.allow(action);
    }

    /**
     * Writes an event to the outbox and returns its id. The event is delivered if and only if the transaction commits.
     * It carries the current OpenTelemetry span and {@link Correlation} id, unless it has those headers itself.
     *
     * @param event an {@link EventType} record or an {@link Event}
     * @throws InvalidEventException if a name, a header or the payload is invalid
     * @throws PayloadTooLargeException if the payload exceeds the limit
     * @throws SequenceConflictException if the aggregate has published this sequence number or a greater one
     */
    public UUID publish(Connection tx, Object event) throws SQLException {
        return publishAll(tx, List.of(event)).getFirst();
    }

    /** Like {@link #publish} for each event, in order. On PostgreSQL, the whole list costs one round trip. */
    public List<UUID> publishAll(Connection tx, List<?> events) throws SQLException {
        return call(tx, "outbox", dialect -> {
            List<OutboxRow> rows = new ArrayList<>(events.size());
            UUID[] ids = new UUID[events.size()];
            for (Object event : events) {
                OutboxRow row = OutboxRow.of(Event.of(event), json);
                ids[rows.size()] = row.id();
                rows.add(row);
            }
            if (!rows.isEmpty()) {
                dialect.publish(tx, rows);
            }
            return List.of(ids);
        });
    }

    /**
     * Adds a schedule, or replaces the one with the same name, if the transaction commits. Storing an unchanged
     * schedule has no effect, so every instance of an application may do so when it starts.
     *
     * @throws InvalidEventException if the event type or the payload is invalid
     * @throws PayloadTooLargeException if the payload exceeds the limit
     * @throws SQLFeatureNotSupportedException on SQLite
     * @throws SQLException with the SQLSTATE {@code PB012} if the database refuses the name or the cron expression
     */
    public void storeSchedule(Connection tx, Schedule schedule) throws SQLException {
        call(tx, "outbox", dialect -> {
            dialect.storeSchedule(tx, schedule, OutboxRow.of(schedule.event, json));
            return null;
        });
    }

    /**
     * Removes a schedule if the transaction commits. Does nothing if no schedule has this name.
     *
     * @throws SQLFeatureNotSupportedException on SQLite
     */
    public void removeSchedule(Connection tx, String name) throws SQLException {
        Objects.requireNonNull(name);
        call(tx, "outbox", dialect -> {
            dialect.removeSchedule(tx, name);
            return null;
        });
    }

    /**
     * Returns the aggregate's next sequence number, from 1, for {@link Event#withAggregateSeq}. Other callers for the
     * same aggregate wait until this transaction ends.
     */
    public long nextSeq(Connection tx, String aggregateType, String aggregateId) throws SQLException {
        Objects.requireNonNull(aggregateType);
        Objects.requireNonNull(aggregateId);
        return call(tx, "outbox", dialect -> dialect.nextSeq(tx, aggregateType, aggregateId));
    }

    /**
     * Appends an entry to the audit trail, on PostgreSQL only. At commit, the transaction's first entry receives the
     * ids of all events that the transaction has published.
     *
     * @param data a value that Jackson writes as JSON, or null
     */
    public void audit(Connection tx, String entity, String id, String action, Object data) throws SQLException {
        callPostgres(tx, "audit", dialect -> Sql.text(tx,
            "SELECT " + dialect.name("audit") + "(?::text, ?::text, ?::text, ?::json)",
            entity, id, action, data == null ? null : json.write(data)));
    }

    /**
     * Records an event in the inbox. Returns true if it is new to this consumer: apply it in this transaction. Do not
     * call this in an {@link EventConsumer}'s handler, whose events are already recorded.
     *
     * @param eventId an id of any form, such as a UUID or {@code evt_1Nabc}
     * @throws InvalidIdException if the id is empty or null
     */
    public boolean once(Connection tx, String consumer, String eventId) throws SQLException {
        return call(tx, "inbox", dialect -> dialect.accept(tx, consumer, EventIds.of(eventId)));
    }

    /**
     * Deduplicates by sequence number, for a consumer that needs all of an aggregate's events in the order 1, 2, 3, ...
     *
     * @throws InvalidIdException if the id is empty or null, or {@code seq} is below 1
     * @throws SequenceConflictException if the last applied event has the same number but another id
     */
    public InOrder acceptInOrder(
            Connection tx, String consumer, String aggregateType, String aggregateId, long seq, String eventId)
            throws SQLException {
        var position = new Dialect.Position(consumer, aggregateType, aggregateId, seq);
        return call(tx, "inbox", dialect -> dialect.acceptInOrder(tx, position, EventIds.of(eventId)));
    }

    /**
     * Records {@code seq} and returns true if it is greater than every version that the consumer has applied for the
     * aggregate. Use it for events that replace the whole state.
     */
    public boolean acceptNewer(Connection tx, String consumer, String aggregateType, String aggregateId, long seq)
            throws SQLException {
        var position = new Dialect.Position(consumer, aggregateType, aggregateId, seq);
        return call(tx, "inbox", dialect -> dialect.acceptNewer(tx, position));
    }

    /**
     * Decodes a broker's message or a webhook request in any of postbox's envelopes.
     *
     * @param body the message's body, or null if it has none
     * @param key the message's key, or null if it has none
     * @throws BadMessageException if the message has no event id, or is malformed
     */
    public Message decode(Map<String, String> headers, byte[] body, String key) {
        return new Envelope(headers, body, key).message(json);
    }

    /**
     * Prepares a consumer. It does not connect yet.
     *
     * @param name identifies the consumer's queue. All processes that use this name divide its events among them.
     */
    public EventConsumer consumer(DataSource dataSource, String name, Handlers handlers) {
        return new EventConsumer(this, dataSource, name, handlers);
    }

    /** The drivers know their product's name without a round trip. */
    Dialect dialect(Connection connection) throws SQLException {
        String product = connection.getMetaData().getDatabaseProductName();
        return switch (product) {
            case "PostgreSQL" -> postgres;
            case "MySQL", "MariaDB" -> new MySqlDialect(schema, ownerCheck, payloadBytesMax);
            case "SQLite" -> new SqliteDialect(schema, payloadBytesMax);
            default -> throw new SQLFeatureNotSupportedException("postbox does not support " + product, "0A000");
        };
    }

    /** Like {@link #call}, for the features that only PostgreSQL has. */
    <T> T callPostgres(Connection tx, String part, Call<T> call) throws SQLException {
        return call(tx, part, dialect -> {
            if (dialect != postgres) {
                throw new SQLFeatureNotSupportedException("this feature of postbox needs PostgreSQL", "0A000");
            }
            return call.run(dialect);
        });
    }

    /** Runs statements on one part of the schema, and converts their errors. */
    private <T> T call(Connection tx, String part, Call<T> call) throws SQLException {
        EndedTransactions.check(tx);
        if (tx.getAutoCommit()) {
            throw new NotInTransactionException();
        }
        SideWrites.check(tx);

        Dialect dialect = dialect(tx);
        try {
            return call.run(dialect);
        } catch (SQLException error) {
            throw dialect.translate(error, part);
        }
    }

    /** The code for {@link #outsideTransaction}. */
    @FunctionalInterface
    public interface Action<E extends Exception> {
        /** Runs the code. */
        void run() throws E;
    }

    @FunctionalInterface
    interface Call<T> {
        T run(Dialect dialect) throws SQLException;
    }
}
