package postbox;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.Arrays;
import java.util.List;
import java.util.Set;
import java.util.TreeSet;
import java.util.UUID;

/** MySQL and MariaDB. The statements are those of the Rust crate. */
final class MySqlDialect implements Dialect {
    /** No such database, column, table or routine. */
    private static final Set<Integer> MISSING = Set.of(1049, 1054, 1146, 1305);
    /** A missing privilege on a table or a column. */
    private static final Set<Integer> ACCESS_DENIED = Set.of(1142, 1143);
    private static final int DUPLICATE_KEY = 1062;
    /** The width of the outbox's text columns. */
    private static final int TEXT_CHARS_MAX = 1000;
    /** Computes {@code outbox_sequence.aggregate_key} from the result of {@link #key}. */
    private static final String KEY = "unhex(sha2(CAST(? AS BINARY), 256))";

    private final String database;
    private final OwnerCheck ownerCheck;
    private final int payloadBytesMax;

    MySqlDialect(String database, OwnerCheck ownerCheck, int payloadBytesMax) {
        this.database = '`' + database.replace("`", "``") + '`';
        this.ownerCheck = ownerCheck;
        this.payloadBytesMax = payloadBytesMax;
    }

    @Override
    public String name(String object) {
        return database + "." + object;
    }

    @Override
    public void publish(Connection tx, List<OutboxRow> rows) throws SQLException {
        for (OutboxRow row : rows) {
            row.checkSize(payloadBytesMax);
            checkLength("aggregate type", row.event().aggregateType);
            checkLength("aggregate id", row.event().aggregateId);
            checkLength("event type", row.event().eventType);
            checkLength("content type", row.event().contentType);
            checkLength("destination", row.event().destination);
        }

        if (Repeats.includes(tx)) {
            return; // the event's first delivery has already published these events
        }

        ownerCheck.requireForWriter(tx);
        lockAggregates(tx, rows);

        for (OutboxRow row : rows) {
            useSeq(tx, row.event());
            insert(tx, row);
        }
    }

    /**
     * Comes before the INSERTs, so that each aggregate's ids are allocated in commit order. All libraries lock in the
     * order of the keys' bytes, so two batches cannot deadlock.
     */
    private void lockAggregates(Connection tx, List<OutboxRow> rows) throws SQLException {
        Set<byte[]> keys = new TreeSet<>(Arrays::compareUnsigned);
        for (OutboxRow row : rows) {
            Event.Fields event = row.event();
            if (event.isOrderedOr(true) || event.aggregateSeq != null) {
                keys.add(key(event.aggregateType, event.aggregateId));
            }
        }

        String upsert = """
            INSERT INTO %s (aggregate_key)
            VALUES (%s)
            ON DUPLICATE KEY UPDATE drawn = drawn""";
        for (byte[] key : keys) {
            lock(tx, upsert.formatted(name("outbox_sequence"), KEY), key);
        }
    }

    /** Runs a statement that locks an aggregate's row in {@code outbox_sequence}. */
    private void lock(Connection tx, String sql, byte[] key) throws SQLException {
        try {
            Sql.update(tx, sql, key);
        } catch (SQLException error) {
            if (!ACCESS_DENIED.contains(error.getErrorCode())) {
                throw error;
            }

            String grant = "GRANT SELECT, INSERT, UPDATE ON " + name("outbox_sequence") + " TO this user";
            String message = error.getMessage() + "; hint: " + grant;
            throw new NotInstalledException(message, error.getSQLState(), error);
        }
    }

    private void useSeq(Connection tx, Event.Fields event) throws SQLException {
        String table = name("outbox_sequence");
        byte[] key = key(event.aggregateType, event.aggregateId);
        String use = "UPDATE %s SET published = ? WHERE aggregate_key = %s AND (published IS NULL OR published < ?)";
        Long seq = event.aggregateSeq;
        if (seq != null && Sql.update(tx, use.formatted(table, KEY), seq, key, seq) == 0) {
            throw new SequenceConflictException("the aggregate already has an event with aggregate_seq " + seq
                + " or a greater one; hint: roll back, reload the aggregate and retry", "23000", null);
        }
    }

    private void insert(Connection tx, OutboxRow row) throws SQLException {
        Event.Fields event = row.event();
        String start = event.availableIsDelay ? "utc_timestamp(6)" : "TIMESTAMP '1970-01-01 00:00:00.000000'";
        // A time after the year 9999 would become NULL in a lax sql_mode, and the event would be delivered at once.
        String sql = """
            INSERT INTO %1$s (event_id, aggregate_type, aggregate_id, aggregate_seq, event_type, schema_version,
              payload, payload_binary, content_type, headers, destination, available_at)
            VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, %2$s + INTERVAL
              least(CAST(? AS SIGNED), timestampdiff(MICROSECOND, %2$s, '9999-12-31 00:00:00')) MICROSECOND)""";
        Sql.update(tx, sql.formatted(name("outbox"), start),
            row.id().toString(), bytes(event.aggregateType), bytes(event.aggregateId), event.aggregateSeq,
            bytes(event.eventType), event.schemaVersion, bytes(row.json()), event.binary, bytes(row.contentType()),
            bytes(row.headersJson()), bytes(event.destination), row.availableMicros());
    }

    @Override
    public long nextSeq(Connection tx, String aggregateType, String aggregateId) throws SQLException {
        byte[] key = key(aggregateType, aggregateId);
        if (Repeats.includes(tx)) {
            return peekSeq(tx, key);
        }

        ownerCheck.requireForWriter(tx);

        String table = name("outbox_sequence");
        String draw = """
            INSERT INTO %s (aggregate_key, drawn) VALUES (%s, 1)
            ON DUPLICATE KEY UPDATE drawn = greatest(drawn, coalesce(published, 0)) + 1""";
        lock(tx, draw.formatted(table, KEY), key);
        String read = "SELECT drawn FROM %s WHERE aggregate_key = %s FOR UPDATE";
        return Long.parseLong(Sql.text(tx, read.formatted(table, KEY), key));
    }

    /** Returns the aggregate's next number without drawing it. */
    private long peekSeq(Connection tx, byte[] key) throws SQLException {
        String peek = """
            SELECT coalesce(max(greatest(drawn, coalesce(published, 0))), 0) + 1
            FROM %s
            WHERE aggregate_key = %s""";
        return Long.parseLong(Sql.text(tx, peek.formatted(name("outbox_sequence"), KEY), key));
    }

    @Override
    public InOrder acceptInOrder(Connection tx, Position position, UUID eventId) throws SQLException {
        try {
            return Dialect.super.acceptInOrder(tx, position, eventId);
        } catch (SQLException error) {
            boolean isConflict = error.getErrorCode() == DUPLICATE_KEY;
            throw isConflict ? new SequenceConflictException(error.getMessage(), error.getSQLState(), error) : error;
        }
    }

    @Override
    public void storeSchedule(Connection tx, Schedule schedule, OutboxRow row) throws SQLException {
        row.checkSize(payloadBytesMax);
        ownerCheck.requireForWriter(tx);

        Sql.query(tx, "CALL " + name("store_schedule") + "(?, ?, ?, ?, ?)", _ -> null, bytes(schedule.name),
            bytes(schedule.cron), bytes(row.event().eventType), bytes(row.json()), bytes(schedule.zone));
    }

    @Override
    public void removeSchedule(Connection tx, String name) throws SQLException {
        ownerCheck.requireForWriter(tx);
        Sql.query(tx, "CALL " + name("remove_schedule") + "(?)", _ -> null, bytes(name));
    }

    @Override
    public boolean isMissingObject(SQLException error) {
        return MISSING.contains(error.getErrorCode());
    }

    /** A duplicate key in the outbox is a repeated event id, so the methods above raise the conflicts themselves. */
    @Override
    public boolean isSequenceConflict(SQLException error) {
        return false;
    }

    private static byte[] key(String aggregateType, String aggregateId) {
        return bytes(aggregateType + '\0' + aggregateId);
    }

    /** Text travels as bytes, because a connection with another character set would corrupt it. */
    private static byte[] bytes(String text) {
        return text == null ? null : text.getBytes(UTF_8);
    }

    private static void checkLength(String field, String text) throws InvalidEventException {
        int chars = text == null ? 0 : text.codePointCount(0, text.length());
        if (chars > TEXT_CHARS_MAX) {
            throw new InvalidEventException("the event's " + field + " has " + chars + " characters, over the limit of "
                + TEXT_CHARS_MAX + "; hint: shorten it", "PB008", null);
        }
    }
}
