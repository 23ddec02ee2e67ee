package postbox;

import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.util.List;
import java.util.UUID;

/** SQLite, which has no stored functions. The statements are those of the Rust crate. */
final class SqliteDialect implements Dialect {
    /** The times that the outbox accepts, in Unix milliseconds: the years 2001 to 5138. */
    private static final long MILLIS_MIN = 1_000_000_000_000L;
    private static final long MILLIS_MAX = 99_999_999_999_999L;

    private final String prefix;
    private final int payloadBytesMax;

    SqliteDialect(String prefix, int payloadBytesMax) {
        this.prefix = prefix.replace("\"", "\"\"");
        this.payloadBytesMax = payloadBytesMax;
    }

    @Override
    public String name(String object) {
        return '"' + prefix + "_" + object + '"';
    }

    @Override
    public void publish(Connection tx, List<OutboxRow> rows) throws SQLException {
        for (OutboxRow row : rows) {
            row.checkSize(payloadBytesMax);
        }
        String sql = """
            INSERT INTO %s (event_id, aggregate_type, aggregate_id, aggregate_seq, event_type, schema_version,
              payload, payload_binary, content_type, headers, destination, available_at)
            VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, min(%s,
              ? + CASE WHEN ? THEN CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER) ELSE 0 END))"""
            .formatted(name("outbox"), MILLIS_MAX);
        for (OutboxRow row : rows) {
            Event.Fields event = row.event();
            Sql.update(tx, sql,
                row.id().toString(), event.aggregateType, event.aggregateId, event.aggregateSeq, event.eventType,
                event.schemaVersion, row.json(), event.binary, row.contentType(), row.headersJson(), event.destination,
                availableMillis(row), event.availableIsDelay);
        }
    }

    /** Rounds up, so that no event is early. A time before 2001 means "immediately". */
    private static Long availableMillis(OutboxRow row) {
        if (row.availableMicros() == null) {
            return null;
        }
        long millis = (row.availableMicros() + 999) / 1000;
        return row.event().availableIsDelay || millis >= MILLIS_MIN ? millis : null;
    }

    @Override
    public long nextSeq(Connection tx, String aggregateType, String aggregateId) throws SQLException {
        String sql = """
            INSERT INTO %s (aggregate_type, aggregate_id, drawn) VALUES (?, ?, 1)
            ON CONFLICT DO UPDATE SET drawn = max(drawn, published) + 1 RETURNING drawn""";
        return Long.parseLong(Sql.text(tx, sql.formatted(name("sequence")), aggregateType, aggregateId));
    }

    @Override
    public boolean accept(Connection tx, String consumer, UUID eventId) throws SQLException {
        String sql = "INSERT INTO " + name("inbox") + " (consumer, event_id) VALUES (?, ?) ON CONFLICT DO NOTHING";
        return Sql.update(tx, sql, consumer, eventId.toString()) == 1;
    }

    @Override
    public InOrder acceptInOrder(Connection tx, Position position, UUID eventId) throws SQLException {
        record Applied(long seq, String eventId) {}

        long seq = position.seq();
        String id = eventId.toString();
        if (seq < 1) {
            throw new InvalidIdException("event " + id + " has the number " + seq + "; hint: count from 1", null);
        }
        String table = name("inbox_position");
        String read = "SELECT seq, event_id FROM %s WHERE (consumer, aggregate_type, aggregate_id) = (?, ?, ?)";
        List<Applied> found = Sql.query(tx, read.formatted(table), row -> new Applied(row.getLong(1), row.getString(2)),
            position.consumer(), position.aggregateType(), position.aggregateId());
        Applied last = found.isEmpty() ? new Applied(0, null) : found.getFirst();
        if (last.seq() == seq && last.eventId() != null && !last.eventId().equalsIgnoreCase(id)) {
            throw new SequenceConflictException(
                "the aggregate has two events with the number " + seq + ": " + last.eventId() + " and " + id,
                "23505", null);
        }
        if (Math.max(last.seq(), 0) != seq - 1) {
            return last.seq() >= seq ? InOrder.DUPLICATE : InOrder.GAP;
        }
        Sql.update(tx, "INSERT OR REPLACE INTO " + table + " VALUES (?, ?, ?, ?, ?)",
            position.consumer(), position.aggregateType(), position.aggregateId(), seq, id);
        return InOrder.APPLY;
    }

    @Override
    public boolean acceptNewer(Connection tx, Position position) throws SQLException {
        String sql = """
            INSERT INTO %s AS p VALUES (?, ?, ?, ?, NULL)
            ON CONFLICT DO UPDATE SET seq = excluded.seq, event_id = NULL WHERE p.seq < excluded.seq""";
        return Sql.update(tx, sql.formatted(name("inbox_position")),
            position.consumer(), position.aggregateType(), position.aggregateId(), position.seq()) == 1;
    }

    /** SQLite has no code for this error. */
    @Override
    public void storeSchedule(Connection tx, Schedule schedule, OutboxRow row) throws SQLException {
        throw noSchedules();
    }

    @Override
    public void removeSchedule(Connection tx, String name) throws SQLException {
        throw noSchedules();
    }

    private static SQLException noSchedules() {
        return new SQLFeatureNotSupportedException(
            "an outbox on SQLite has no schedules; hint: use PostgreSQL or MySQL, or publish a delayed event", "0A000");
    }

    @Override
    public boolean isMissingObject(SQLException error) {
        return String.valueOf(error.getMessage()).contains("no such table");
    }

    /** All triggers share one code. The text is part of a released migration, and so never changes. */
    @Override
    public boolean isSequenceConflict(SQLException error) {
        return String.valueOf(error.getMessage()).contains("has had an event with this aggregate_seq");
    }
}
