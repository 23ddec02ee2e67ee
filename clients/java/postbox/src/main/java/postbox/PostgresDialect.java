package postbox;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import java.util.Set;

/** PostgreSQL, where each call is one statement that calls an SQL function. */
final class PostgresDialect implements Dialect {
    /** No such schema, table or function. */
    private static final Set<String> MISSING = Set.of("3F000", "42P01", "42883");
    /** The types of the values that {@link #arguments} returns. */
    private static final String[] TYPES = {
        "text", "text", "text", "text", "bytea", "text", "text", "int8", "int4", "text", "text", "bool", "int8", "bool",
    };

    private final String schema;
    private final String publishUsual;
    private final String publishOne;
    private final String publishMany;

    PostgresDialect(String schema) {
        this.schema = '"' + schema.replace("\"", "\"\"") + '"';
        // Most events use only these arguments, and each further parameter costs time in the driver and the server.
        publishUsual = """
            SELECT %s(?::text, ?::text, ?::text, ?::json, headers => ?::jsonb, event_id => ?::uuid,
              schema_version => ?::int4)""".formatted(name("publish"));
        publishOne = """
            SELECT %s(?::text, ?::text, ?::text, ?::json, ?::bytea, ?::jsonb, ?::uuid, ?::int8, ?::int4, ?::text,
              ?::text,
              CASE WHEN ?::bool THEN clock_timestamp() ELSE timestamptz 'epoch' END + ?::int8 * interval '1 us',
              ?::bool)""".formatted(name("publish"));
        // PostgreSQL calls a volatile function in the select list after it has sorted the rows.
        publishMany = """
            SELECT %s(aggregate_type, aggregate_id, event_type, payload::json, payload_binary, headers::jsonb,
              event_id::uuid, aggregate_seq, schema_version, content_type, destination,
              CASE WHEN is_delay THEN clock_timestamp() ELSE timestamptz 'epoch' END + micros * interval '1 us',
              ordered)
            FROM unnest(?::text[], ?::text[], ?::text[], ?::text[], ?::bytea[], ?::text[], ?::text[], ?::int8[],
              ?::int4[], ?::text[], ?::text[], ?::bool[], ?::int8[], ?::bool[])
            WITH ORDINALITY AS event (aggregate_type, aggregate_id, event_type, payload, payload_binary, headers,
              event_id, aggregate_seq, schema_version, content_type, destination, is_delay, micros, ordered, n)
            ORDER BY n""".formatted(name("publish"));
    }

    @Override
    public String name(String object) {
        return schema + "." + object;
    }

    @Override
    public String uuidParameter() {
        return "?::uuid";
    }

    @Override
    public void publish(Connection tx, List<OutboxRow> rows) throws SQLException {
        if (rows.size() == 1) {
            publish(tx, rows.getFirst());
            return;
        }
        List<Object[]> all = rows.stream().map(PostgresDialect::arguments).toList();
        Object[] arrays = new Object[TYPES.length];
        for (int column = 0; column < TYPES.length; column++) {
            Object[] values = newArray(TYPES[column], all.size());
            for (int row = 0; row < values.length; row++) {
                values[row] = all.get(row)[column];
            }
            arrays[column] = tx.createArrayOf(TYPES[column], values);
        }
        Sql.query(tx, publishMany, _ -> null, arrays);
    }

    /** The driver sends strings and bytes in binary, but would escape each payload in an array of objects. */
    private static Object[] newArray(String type, int length) {
        return switch (type) {
            case "text" -> new String[length];
            case "bytea" -> new byte[length][];
            default -> new Object[length];
        };
    }

    private void publish(Connection tx, OutboxRow row) throws SQLException {
        Event.Fields event = row.event();
        boolean isUsual = event.binary == null && event.aggregateSeq == null && event.contentType == null
            && event.destination == null && event.available == null && !event.isOrderedOr(false);
        if (isUsual) {
            Sql.query(tx, publishUsual, _ -> null, event.aggregateType, event.aggregateId, event.eventType,
                row.json(), row.headersJson(), row.id(), event.schemaVersion);
        } else {
            Sql.query(tx, publishOne, _ -> null, arguments(row));
        }
    }

    private static Object[] arguments(OutboxRow row) {
        Event.Fields event = row.event();
        return new Object[] {
            event.aggregateType, event.aggregateId, event.eventType, row.json(), event.binary, row.headersJson(),
            row.id().toString(), event.aggregateSeq, event.schemaVersion, event.contentType, event.destination,
            event.availableIsDelay, row.availableMicros(), event.isOrderedOr(false),
        };
    }

    @Override
    public long nextSeq(Connection tx, String aggregateType, String aggregateId) throws SQLException {
        String sql = "SELECT " + name("next_seq") + "(?::text, ?::text)";
        return Long.parseLong(Sql.text(tx, sql, aggregateType, aggregateId));
    }

    @Override
    public void storeSchedule(Connection tx, Schedule schedule, OutboxRow row) throws SQLException {
        String sql = "SELECT " + name("store_schedule") + "(?::text, ?::text, ?::text, ?::json, ?::text)";
        Sql.query(tx, sql, _ -> null, schedule.name, schedule.cron, row.event().eventType, row.json(), schedule.zone);
    }

    @Override
    public void removeSchedule(Connection tx, String name) throws SQLException {
        Sql.query(tx, "SELECT " + name("remove_schedule") + "(?::text)", _ -> null, name);
    }

    @Override
    public boolean isMissingObject(SQLException error) {
        return MISSING.contains(String.valueOf(error.getSQLState()));
    }

    @Override
    public boolean isSequenceConflict(SQLException error) {
        return "23505".equals(error.getSQLState());
    }
}
