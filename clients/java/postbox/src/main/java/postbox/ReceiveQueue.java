package postbox;

import com.fasterxml.jackson.databind.JsonNode;
import java.lang.System.Logger.Level;
import java.net.InetAddress;
import java.net.UnknownHostException;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.UUID;

/** Calls the queue's routines that run outside a handler's transaction. Each connection is in autocommit mode. */
final class ReceiveQueue {
    /** How often a worker on the queue's first version looks whether that has been migrated. */
    private static final Duration MIGRATION_CHECK = Duration.ofMinutes(1);

    private final WorkerSettings settings;
    private final String workerId = UUID.randomUUID().toString();
    private final String workerName;
    /** Runs since {@code dispatch} was last found missing. Null if it exists. */
    private volatile Stopwatch sinceMissing;
    private volatile boolean isRegistered;

    ReceiveQueue(WorkerSettings settings) {
        this.settings = settings;
        workerName = Objects.requireNonNullElseGet(settings.name(), () -> host() + ":" + ProcessHandle.current().pid());
    }

    Void declare(Connection connection) throws SQLException {
        Map<String, Object> options = settings.retry().toOptions();
        options.put("worker", workerId);
        options.put("event_types", settings.handlers().eventTypes());

        String sql = readCommitted(connection, isPostgres(connection) ? "SELECT %s(?, ?)" : "CALL %s(?, ?)");
        query(connection, sql, "declare_consumer", row -> null, settings.consumer(), Json.writeOwn(options));
        return null;
    }

    /** Sends a heartbeat, and takes up to {@code wanted} leases. */
    List<Lease> lease(Connection connection, HeldLeases held, int wanted) throws SQLException {
        Stopwatch missing = sinceMissing;
        if (missing == null || missing.hasReached(MIGRATION_CHECK)) {
            try {
                return dispatch(connection, held.toJson(), wanted);
            } catch (SQLException error) {
                if (!Failures.isMissingRoutine(error)) {
                    throw error;
                }
            }

            sinceMissing = Stopwatch.start();
            if (missing == null) {
                Worker.LOG.log(Level.WARNING,
                    "the queue cannot notice a handler that ends its transaction; hint: run `postbox migrate`");
            }
        }

        return wanted > 0 && held.size() < settings.concurrency() ? take(connection) : List.of();
    }

    Void end(Connection connection, Lease lease, Outcome outcome) throws SQLException {
        String reason = Failures.describe(outcome.error());
        String uuid = dialect(connection).uuidParameter();

        if (lease.isGuarded()) {
            String kind = outcome.kind().name().toLowerCase(Locale.ROOT);
            query(connection, "CALL %s(?, ?, ?, ?)", "end_lease", row -> null,
                lease.id(), kind, reason, outcome.seconds());
        } else if (outcome.kind() == Outcome.Kind.DEFERRED) {
            String sql = readCommitted(connection, "SELECT %s(" + uuid + ", ?, ?)");
            query(connection, sql, "defer", row -> null, lease.id(), outcome.seconds(), reason);
        } else {
            String sql = readCommitted(connection, "SELECT %s(" + uuid + ", ?)");
            query(connection, sql, "fail", row -> null, lease.id(), reason);
        }
        return null;
    }

    boolean isLost(Connection connection, Lease lease) throws SQLException {
        return query(connection, "CALL %s(?)", "check_lease", row -> row.getBoolean("is_lost"), lease.id()).get(0);
    }

    boolean isDrained(Connection connection) throws SQLException {
        if (sinceMissing != null) {
            return true;
        }

        String sql = isPostgres(connection) ? "SELECT %s(?)" : "CALL %s(?)";
        Sql.Reader<Boolean> reader = row -> row.getBoolean("is_drained");
        return query(connection, sql, "is_drained", reader, settings.consumer()).contains(true);
    }

    /** Whether the database has confirmed a heartbeat. */
    boolean isRegistered() {
        return isRegistered;
    }

    Void leave(Connection connection) throws SQLException {
        query(connection, "CALL %s(?, ?, ?)", "leave_queue", row -> null, settings.consumer(), workerId, "{}");
        return null;
    }

    private List<Lease> dispatch(Connection connection, String held, int wanted) throws SQLException {
        Sql.Reader<List<Lease.Row>> reader = isPostgres(connection)
            ? row -> parse(row.getString("events"))
            : row -> List.of(read(row, row.getBoolean("refuses_commit")));
        List<List<Lease.Row>> rows = query(connection, "CALL %s(?, ?, ?, ?, ?, ?, ?)", "dispatch", reader,
            settings.consumer(), workerId, workerName, settings.concurrency(), held, wanted, settings.batch());

        sinceMissing = null;
        isRegistered = true;
        return Lease.group(rows.stream().flatMap(List::stream).toList(), true);
    }

    private List<Lease> take(Connection connection) throws SQLException {
        String sql = readCommitted(connection, isPostgres(connection) ? "SELECT * FROM %s(?, ?)" : "CALL %s(?, ?)");
        var rows = query(connection, sql, "take", row -> read(row, false), settings.consumer(), settings.batch());
        return Lease.group(rows, false);
    }

    private Lease.Row read(ResultSet row, boolean refusesCommit) throws SQLException {
        Message message = Message.read(row, settings.postbox().json).of(settings.consumer());
        return new Lease.Row(row.getString("lease"), message, refusesCommit);
    }

    private List<Lease.Row> parse(String events) {
        List<Lease.Row> rows = new ArrayList<>();
        for (JsonNode row : Json.readOwn(events)) {
            Message message = Message.read(row, settings.postbox().json).of(settings.consumer());
            rows.add(new Lease.Row(row.get("lease").textValue(), message, row.get("refuses_commit").booleanValue()));
        }
        return rows;
    }

    /** The commit shares the round trip, so a connection that goes silent holds no lock. MySQL sets its own level. */
    private String readCommitted(Connection connection, String sql) throws SQLException {
        return isPostgres(connection) ? "BEGIN ISOLATION LEVEL READ COMMITTED; " + sql + "; COMMIT" : sql;
    }

    private <T> List<T> query(Connection connection, String sql, String routine, Sql.Reader<T> reader, Object... values)
            throws SQLException {
        Dialect dialect = dialect(connection);
        try {
            return Sql.query(connection, sql.formatted(dialect.name(routine)), reader, values);
        } catch (SQLException error) {
            throw dialect.translate(error, "queue");
        }
    }

    private boolean isPostgres(Connection connection) throws SQLException {
        return dialect(connection) instanceof PostgresDialect;
    }

    private Dialect dialect(Connection connection) throws SQLException {
        Dialect dialect = settings.postbox().dialect(connection);
        if (dialect instanceof SqliteDialect) {
            throw new SQLFeatureNotSupportedException("there is no receive queue on SQLite", "0A000");
        }
        return dialect;
    }

    private static String host() {
        try {
            return InetAddress.getLocalHost().getHostName();
        } catch (UnknownHostException unresolved) {
            return System.getenv().getOrDefault("HOSTNAME", "unknown");
        }
    }
}
