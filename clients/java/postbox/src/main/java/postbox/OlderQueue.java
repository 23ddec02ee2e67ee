package postbox;

import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;

/** Does the work of {@code dispatch_leases} and {@code fail_lease} on a queue that has not been migrated. */
final class OlderQueue {
    private static final Duration MIGRATION_CHECK = Duration.ofMinutes(1);
    // These three values are those of fail_lease.
    private static final double CONFLICT_SECONDS = 0.02;
    private static final double DELAY_SECONDS_MAX = Duration.ofDays(30).toSeconds();
    private static final int FREE_RETRIES = 5;
    /** Bounds the memory for events that have since succeeded. */
    private static final int COUNTS_MAX = 10_000;

    private final ReceiveQueue queue;
    private final WorkerSettings settings;
    private final Map<String, Integer> optimisticLocks = new ConcurrentHashMap<>();
    /** Runs since {@code dispatch_leases} was last found missing. Null if it exists. */
    private volatile Stopwatch sinceMissing;
    private volatile boolean isFirstVersion;

    OlderQueue(ReceiveQueue queue, WorkerSettings settings) {
        this.queue = queue;
        this.settings = settings;
    }

    boolean isActive() {
        return sinceMissing != null;
    }

    boolean mayBeMigrated() {
        Stopwatch missing = sinceMissing;
        return missing == null || missing.hasReached(MIGRATION_CHECK);
    }

    /** Takes an error of {@code dispatch_leases}, and throws unless this class can stand in. */
    void activate(SQLException error) throws SQLException {
        if (!Failures.isMissingRoutine(error)) {
            throw error;
        }

        String problem = "the queue's procedure dispatch_leases is missing or not granted; hint: run `postbox migrate`";
        if (settings.handlers().hasAnyWithoutTransaction()) {
            throw new NotInstalledException(
                "cannot run a handler without a transaction, because " + problem, error.getSQLState(), error);
        }
        if (!isActive()) {
            Worker.LOG.log(Level.WARNING, problem);
        }

        sinceMissing = Stopwatch.start();
        isFirstVersion = false;
    }

    void deactivate() {
        sinceMissing = null;
    }

    ReceiveQueue.Reply dispatch(Connection connection, HeldLeases.Report report, int wanted, boolean mayEnd)
            throws SQLException {
        List<String> lost = new ArrayList<>();
        for (String id : report.running(true)) {
            if (queue.query(connection, "CALL %s(?)", "check_lease", row -> row.getBoolean("is_lost"), id).get(0)) {
                lost.add(id);
            }
        }

        List<Lease> leases = lease(connection, report, wanted);
        boolean isDrained = mayEnd && leases.isEmpty() && (isFirstVersion || isDrained(connection));
        return new ReceiveQueue.Reply(leases, lost, isDrained, Duration.ZERO, Duration.ZERO, null);
    }

    LeaseFailure.Outcome fail(Connection connection, Lease lease, LeaseFailure failure) throws SQLException {
        String outcome = decide(lease, failure);
        String reason = failure.reason();
        String uuid = queue.dialect(connection).uuidParameter();

        boolean isRequested = failure.kind() == LeaseFailure.Kind.LATER && !Failures.isConflict(failure.error());
        double seconds = isRequested ? Math.min(Math.max(failure.seconds(), 0), DELAY_SECONDS_MAX) : CONFLICT_SECONDS;

        if (lease.isGuarded()) {
            String sql = "CALL %s(?, ?, ?, ?)";
            queue.query(connection, sql, "end_lease", row -> null, lease.id(), outcome, reason, seconds);
        } else if (outcome.equals("deferred")) {
            String sql = queue.readCommitted(connection, "SELECT %s(" + uuid + ", ?, ?)");
            queue.query(connection, sql, "defer", row -> null, lease.id(), seconds, reason);
        } else {
            String sql = queue.readCommitted(connection, "SELECT %s(" + uuid + ", ?)");
            queue.query(connection, sql, "fail", row -> null, lease.id(), reason);
        }

        // A last attempt is not recognized here, because only the database knows the retry policy.
        boolean isFinal = outcome.equals("ended") || outcome.equals("dead") && lease.messages().size() == 1;
        return new LeaseFailure.Outcome(outcome, null, lease.isGuarded() && isFinal);
    }

    private String decide(Lease lease, LeaseFailure failure) {
        boolean hasEnded = failure.kind() == LeaseFailure.Kind.ENDED || Failures.hasState(failure.error(), "PB014");
        if (hasEnded && !Failures.rollsBack(failure.error())) {
            return "ended";
        }
        if (Failures.isConflict(failure.error())) {
            return "deferred";
        }

        return switch (failure.kind()) {
            case NOT_BEGUN, LATER -> "deferred";
            case STALE -> countOptimisticLock(lease) % (FREE_RETRIES + 1) == 0 ? "failed" : "deferred";
            case PERMANENT -> "dead";
            case UNHANDLED -> "unhandled";
            default -> "failed";
        };
    }

    private int countOptimisticLock(Lease lease) {
        if (optimisticLocks.size() > COUNTS_MAX) {
            optimisticLocks.clear();
        }
        return optimisticLocks.merge(lease.messages().get(0).eventId(), 1, Integer::sum);
    }

    private List<Lease> lease(Connection connection, HeldLeases.Report report, int wanted) throws SQLException {
        try {
            if (!isFirstVersion) {
                return queue.lease(connection, "dispatch", row -> null, report, wanted);
            }
        } catch (SQLException error) {
            if (!Failures.isMissingRoutine(error)) {
                throw error;
            }
            isFirstVersion = true;
        }

        return wanted > 0 && report.held().size() < settings.concurrency() ? take(connection) : List.of();
    }

    private List<Lease> take(Connection connection) throws SQLException {
        String call = queue.isPostgres(connection) ? "SELECT * FROM %s(?, ?)" : "CALL %s(?, ?)";
        List<Lease.Row> rows = queue.query(connection, queue.readCommitted(connection, call), "take",
            row -> queue.read(row, false), settings.consumer(), settings.batch());
        return Lease.group(rows, false);
    }

    private boolean isDrained(Connection connection) throws SQLException {
        String sql = queue.isPostgres(connection) ? "SELECT %s(?)" : "CALL %s(?)";
        Sql.Reader<Boolean> reader = row -> row.getBoolean("is_drained");
        return queue.query(connection, sql, "is_drained", reader, settings.consumer()).contains(true);
    }
}
