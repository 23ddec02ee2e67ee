package postbox;

import com.fasterxml.jackson.databind.JsonNode;
import java.lang.System.Logger.Level;
import java.net.InetAddress;
import java.net.UnknownHostException;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.Iterator;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.UUID;
import java.util.function.IntSupplier;

/** Calls the queue's routines that run outside a handler's transaction. Each connection is in autocommit mode. */
final class ReceiveQueue {
    /** Shows the database that one program has several consumers, of which none is another's new name. */
    private static final String PROCESS = UUID.randomUUID().toString();
    /** The longest timeout that the database stores. A longer one counts as none. */
    private static final Duration TIMEOUT_MAX = Duration.ofMillis(2_000_000_000);
    /** How often a worker on MySQL looks for frozen workers. */
    private static final Duration FROZEN_INTERVAL = Duration.ofSeconds(3);

    private final WorkerSettings settings;
    private final IntSupplier concurrency;
    private final String workerId = UUID.randomUUID().toString();
    private final String workerName;
    private final ResultCharset charset = new ResultCharset();
    private volatile boolean isRegistered;
    /** Null until the first call of {@code end_frozen}. */
    private volatile Stopwatch sinceFrozenCheck;

    ReceiveQueue(WorkerSettings settings, IntSupplier concurrency) {
        this.settings = settings;
        this.concurrency = concurrency;
        workerName = Objects.requireNonNullElseGet(settings.name(), () -> host() + ":" + ProcessHandle.current().pid());
    }

    /**
     * Stores the consumer, its event types, its retry policy, its rate and its order. If the queue is missing or older
     * than this library, it returns the database's error. Throwing that would cost the pool a connection at each
     * try.
     */
    Optional<SQLException> declare(Connection connection) throws SQLException {
        Map<String, Object> options = settings.retry().toOptions();
        options.put("worker", workerId);
        options.put("process", PROCESS);
        options.put("timeout_ms", timeoutMillis());
        options.put("event_types", settings.handlers().eventTypes());
        if (settings.rate() != null) {
            options.put("rate", settings.rate());
        }
        if (settings.order() != null) {
            options.put("order", settings.order());
        }

        // The commit shares the round trip, so a connection that goes silent holds no lock. MySQL sets its own level.
        boolean isPostgres = isPostgres(connection);
        String sql = isPostgres
            ? "BEGIN ISOLATION LEVEL READ COMMITTED; SELECT %s(?, ?); COMMIT"
            : "CALL %s(?, ?, " + settings.postbox().ownerCheck.claimant() + ")";

        try {
            if (!isPostgres) {
                settings.postbox().ownerCheck.require(connection, settings.consumer());
            }
            query(connection, sql, "join_queue", _ -> null, settings.consumer(), Json.writeOwn(options));
            return Optional.empty();
        } catch (SQLException error) {
            if (OwnerCheck.isDenial(error) || !Failures.isMissingRoutine(error)) {
                throw error;
            }
            if (isPostgres) {
                Sql.execute(connection, "ROLLBACK");
            }
            return Failures.databaseCause(error);
        }
    }

    /** On MySQL, ends the transactions of frozen workers if that is due. PostgreSQL does so in each dispatch. */
    void endFrozen(Connection connection) throws SQLException {
        boolean isDue = sinceFrozenCheck == null || sinceFrozenCheck.hasReached(FROZEN_INTERVAL);
        if (isDue && !isPostgres(connection)) {
            sinceFrozenCheck = Stopwatch.start();
            query(connection, "CALL %s(?)", "end_frozen", _ -> null, settings.consumer());
        }
    }

    /** Sends a heartbeat, and takes up to {@code wanted} leases. */
    Reply dispatch(Connection connection, HeldLeases.Report report, int wanted, boolean mayEnd) throws SQLException {
        Connections.Call<Reply> call = same -> dispatchLeases(same, report, wanted, mayEnd);
        return isPostgres(connection) ? call.run(connection) : charset.inUnicode(connection, call);
    }

    LeaseFailure.Outcome fail(Connection connection, Lease lease, LeaseFailure failure, boolean hasTransaction)
            throws SQLException {
        Optional<SQLException> cause = hasTransaction ? Failures.databaseCause(failure.error()) : Optional.empty();
        String kind = failure.kind().name().toLowerCase(Locale.ROOT);
        String code = failure.isDelayed() ? failure.eventId() : cause.map(Failures::state).orElse("");
        int number = cause.map(Failures::code).orElse(0);

        return query(connection, "CALL %s(?, ?, ?, ?, ?, ?)", "fail_lease",
            row -> new LeaseFailure.Outcome(row.getString("outcome"), row.getString("note"), row.getBoolean("is_dead")),
            lease.id(), kind, code, number, failure.reason(), failure.seconds()).getFirst();
    }

    /** Whether the database has confirmed a heartbeat. */
    boolean isRegistered() {
        return isRegistered;
    }

    Void leave(Connection connection, HeldLeases.Report report) throws SQLException {
        Map<String, Long> held = new HashMap<>(report.held());
        report.done().forEach(id -> held.put(id, 0L));

        query(connection, "CALL %s(?, ?, ?)", "leave_queue", _ -> null,
            settings.consumer(), workerId, Json.writeOwn(held));
        return null;
    }

    /** Returns 0 if the handlers have no time limit. */
    private long timeoutMillis() {
        Duration timeout = settings.timeout();
        boolean isUnlimited = timeout.isZero() || timeout.compareTo(TIMEOUT_MAX) > 0;
        return isUnlimited ? 0 : Math.max(1, timeout.toMillis());
    }

    private Reply dispatchLeases(Connection connection, HeldLeases.Report report, int wanted, boolean mayEnd)
            throws SQLException {
        boolean isPostgres = isPostgres(connection);
        Map<String, Object> news = new HashMap<>(Map.of(
            "done", report.done(),
            "with_transaction", report.running(true),
            "without_transaction", report.running(false),
            "until_empty", mayEnd));
        if (isPostgres) {
            news.put("inline_max", LargePayloads.INLINE_BYTES_MAX);
        }

        List<JsonNode> events = new ArrayList<>();
        List<Lease.Row> rows = new ArrayList<>();
        Sql.Reader<String> reader = row -> {
            if (isPostgres) {
                Json.readOwn(row.getString("events")).forEach(events::add);
            } else if (row.getString("lease") != null) {
                rows.add(leased(row.getString("lease"), Message.readLeased(row, settings.postbox().json)));
            }
            return row.getString("status");
        };

        List<String> statuses = query(connection, "CALL %s(?, ?, ?, ?, ?, ?, ?, ?)", "dispatch_leases", reader,
            settings.consumer(), workerId, workerName, concurrency.getAsInt(), Json.writeOwn(report.held()), wanted,
            settings.batch(), Json.writeOwn(news));
        isRegistered = true;
        rows.addAll(withPayloads(connection, events));

        JsonNode status = Json.readOwn(statuses.getFirst());
        List<String> lost = new ArrayList<>();
        status.get("lost").forEach(id -> lost.add(id.textValue()));

        Duration term = Duration.ofMillis(status.get("lease_ms").longValue());
        Duration quiet = Duration.ofMillis(status.path("wait_ms").longValue());
        List<Warning> warnings = status.hasNonNull("warnings") ? readWarnings(status.get("warnings")) : null;
        return new Reply(Lease.group(rows), lost, status.get("is_drained").booleanValue(), term, quiet, warnings,
            status.path("paused").textValue(), status.path("obstacle").textValue());
    }

    private static List<Warning> readWarnings(JsonNode list) {
        List<Warning> warnings = new ArrayList<>();
        for (JsonNode item : list) {
            Level level = "error".equals(item.path("level").textValue()) ? Level.ERROR : Level.WARNING;
            warnings.add(new Warning(
                item.get("code").textValue(), item.get("subject").textValue(), item.get("text").textValue(), level));
        }
        return warnings;
    }

    /** Converts the events of a reply from PostgreSQL, and reads the payloads that the reply has left out. */
    private List<Lease.Row> withPayloads(Connection connection, List<JsonNode> events) throws SQLException {
        List<String> keys = events.stream()
            .filter(event -> event.hasNonNull("payload_key"))
            .map(event -> event.get("payload_key").textValue())
            .toList();
        Iterator<byte[]> large =
            LargePayloads.read(connection, dialect(connection), settings.consumer(), keys).iterator();

        List<Lease.Row> rows = new ArrayList<>();
        for (JsonNode event : events) {
            byte[] payload = event.hasNonNull("payload_key") ? large.next() : inlinePayload(event);
            Message message = Message.readLeased(event, payload, settings.postbox().json);
            rows.add(leased(event.get("lease").textValue(), message));
        }
        return rows;
    }

    /** Returns null for a tombstone. */
    private static byte[] inlinePayload(JsonNode event) {
        return event.hasNonNull("payload") ? HexFormat.of().parseHex(event.get("payload").textValue()) : null;
    }

    private Lease.Row leased(String lease, Message message) {
        return new Lease.Row(lease, message.of(settings.consumer()));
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

    /**
     * The term is the time for which the worker's leases are safe without another call. {@code warnings} has all of the
     * database's present warnings, and is null if this reply does not list them. {@code quiet} is for how long a worker
     * that listens has no reason to call, and is zero if the database names no time. {@code paused} is the reason of a
     * handler's pause, and {@code obstacle} says why a run until empty cannot apply all events. Both may be null.
     */
    record Reply(
        List<Lease> leases, List<String> lost, boolean isDrained, Duration term, Duration quiet,
        List<Warning> warnings, String paused, String obstacle) {}

    /** A message from the database for the worker's log. The code and the subject identify the warning. */
    record Warning(String code, String subject, String text, Level level) {}
}
