package postbox;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import java.util.Locale;
import java.util.UUID;

/** The outbox and the inbox in one database and schema. The inbox's default methods call postbox's SQL functions. */
sealed interface Dialect permits MySqlDialect, PostgresDialect, SqliteDialect {
    /** Returns the name under which a statement finds one of postbox's tables or functions. */
    String name(String object);

    /** Writes the rows in order. There is at least one. */
    void publish(Connection tx, List<OutboxRow> rows) throws SQLException;

    long nextSeq(Connection tx, String aggregateType, String aggregateId) throws SQLException;

    /** The row is the schedule's event, with its payload serialized. */
    void storeSchedule(Connection tx, Schedule schedule, OutboxRow row) throws SQLException;

    void removeSchedule(Connection tx, String name) throws SQLException;

    /** Whether the error means that a schema, table or function is missing. */
    boolean isMissingObject(SQLException error);

    /** Whether an error of {@link #publish} or {@link #acceptInOrder} means that the sequence number is taken. */
    boolean isSequenceConflict(SQLException error);

    default boolean accept(Connection tx, String consumer, UUID eventId) throws SQLException {
        String sql = "SELECT " + name("accept") + "(?, " + uuidParameter() + ")";
        return Sql.query(tx, sql, row -> row.getBoolean(1), consumer, eventId.toString()).getFirst();
    }

    default InOrder acceptInOrder(Connection tx, Position position, UUID eventId) throws SQLException {
        String sql = "SELECT " + name("accept_in_order") + "(?, ?, ?, ?, " + uuidParameter() + ")";
        String result = Sql.text(tx, sql,
            position.consumer(), position.aggregateType(), position.aggregateId(), position.seq(), eventId.toString());
        return InOrder.valueOf(result.toUpperCase(Locale.ROOT));
    }

    default boolean acceptNewer(Connection tx, Position position) throws SQLException {
        return Sql.query(tx, "SELECT " + name("accept_newer") + "(?, ?, ?, ?)", row -> row.getBoolean(1),
            position.consumer(), position.aggregateType(), position.aggregateId(), position.seq()).getFirst();
    }

    /** The placeholder for a UUID that is bound as a string. */
    default String uuidParameter() {
        return "?";
    }

    /** Converts postbox's own errors, and returns all others as they are, so that retry logic still knows them. */
    default SQLException translate(SQLException error, String part) {
        if (error instanceof PostboxException) {
            return error;
        }
        String message = error.getMessage();
        String state = error.getSQLState();
        if (isMissingObject(error)) {
            String command = part.equals("outbox") ? "postbox migrate" : "postbox migrate " + part;
            return new NotInstalledException(message + "; hint: run `" + command + "`", state, error);
        }
        if (isSequenceConflict(error)) {
            return new SequenceConflictException(message, state, error);
        }
        return switch (String.valueOf(state)) {
            case "PB001" -> new PayloadTooLargeException(message, error);
            case "PB002", "PB003", "PB004", "PB008" -> new InvalidEventException(message, state, error);
            case "PB005" -> new InvalidIdException(message, error);
            default -> error;
        };
    }

    /** An aggregate's version, as one consumer sees it. */
    record Position(String consumer, String aggregateType, String aggregateId, long seq) {}
}
