package postbox;

import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLTransientConnectionException;
import java.time.Duration;
import java.util.Collections;
import java.util.HashSet;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.WeakHashMap;
import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;
import postbox.internal.Throwables;

/** Takes leases for all of a worker's slots, and sends its heartbeats. */
final class Dispatcher {
    private static final Duration HEARTBEAT = Duration.ofSeconds(1);
    /** How often a worker without a free slot looks for leases that have waited too long. */
    private static final Duration PAUSE_BUSY = Duration.ofMillis(100);
    /** Listening costs two round trips, which a shorter wait is not worth. */
    private static final Duration LISTEN_MIN = Duration.ofMillis(40);
    /** The limit of the procedure {@code dispatch_leases}. */
    private static final int LEASES_MAX = 10_000;
    /** How often a worker repeats in its log that it waits for a migration. */
    private static final Duration MIGRATION_REMINDER = Duration.ofMinutes(1);

    private final WorkerState worker;
    private final WorkerSettings settings;
    private final HeldLeases held;
    /** The driver's connections that are known to be direct. The threads of {@link Connections} use this set. */
    private final Set<Object> direct = Collections.synchronizedSet(Collections.newSetFromMap(new WeakHashMap<>()));
    /** Whether a connection was not direct. The worker then only polls for the rest of its run. */
    private volatile boolean isBehindProxy;
    private Stopwatch sinceCall = Stopwatch.start();
    /** Null while the database answers. */
    private Stopwatch outage;
    private boolean isDeclared;
    /** Null until the worker has logged that it waits for a migration. */
    private Stopwatch sinceReminder;
    /** For how long the last reply saw no reason to call without a notification. It is zero if it named no time. */
    private Duration quiet = Duration.ZERO;
    /** The code and the subject of each warning in the database's previous list. */
    private Set<List<String>> warned = Set.of();

    Dispatcher(WorkerState worker) {
        this.worker = worker;
        settings = worker.settings;
        held = worker.held;
    }

    /** Returns once the worker is stopping and holds no lease. */
    void run() throws InterruptedException {
        Duration pause = WorkerState.PAUSE_MIN;
        while (!worker.stopping.isDone() || held.size() > 0) {
            worker.failureLog.tick();

            Stopwatch round = Stopwatch.start();
            Duration pauseMax = Waits.min(settings.pollInterval(), HEARTBEAT);
            try {
                if (!isDeclared && !declare()) {
                    pause = WorkerState.RECONNECT_DELAY;
                } else if (step(pause)) {
                    pause = WorkerState.PAUSE_MIN;
                }
            } catch (SQLException | RuntimeException error) {
                report(error, round);
                pauseMax = WorkerState.RECONNECT_DELAY;
            }

            if (worker.failure.get() == null) {
                worker.started.complete(null);
            }
            if (outage == null && held.size() >= worker.concurrency()) {
                pauseMax = PAUSE_BUSY;
            }

            boolean isWoken = worker.wake.tryAcquire(pause.minus(round.elapsed()).toNanos(), TimeUnit.NANOSECONDS);
            worker.wake.drainPermits();
            pause = isWoken ? WorkerState.PAUSE_MIN : Waits.doubled(pause, pauseMax);
        }

        leave();
    }

    /** Returns false if the worker must wait, because the queue is missing or older than this library. */
    private boolean declare() throws SQLException, InterruptedException {
        SQLException missing = worker.connections.call(Duration.ZERO, worker.queue::declare).orElse(null);
        isDeclared = missing == null;
        if (isDeclared) {
            return true;
        }

        boolean isMySql = missing.getErrorCode() != 0; // PostgreSQL has no error numbers
        String problem = "the queue is missing or older than the library; hint: run `postbox migrate`"
            + (isMySql ? ", or grant EXECUTE on `join_queue`" : "")
            + ", and see \"Upgrading from 0.7.0\" in the changelog";
        if (settings.endsWhenEmpty()) {
            throw new NotInstalledException(problem, missing.getSQLState(), missing);
        }

        if (sinceReminder == null || sinceReminder.hasReached(MIGRATION_REMINDER)) {
            worker.warn("the worker waits, because " + problem);
            sinceReminder = Stopwatch.start();
        }
        return false;
    }

    /** Calls the database if there is a reason to, and returns whether that gave any lease. */
    private boolean step(Duration pause) throws SQLException, InterruptedException {
        long generation = held.generation();
        boolean hasDropped = held.dropOverdue();
        int wanted = hasDropped ? 0 : Math.min(held.wanted(), LEASES_MAX);
        boolean hasNews = hasDropped || !held.unconfirmedEvents().isEmpty();
        if (wanted == 0 && !hasNews && !sinceCall.hasReached(HEARTBEAT.minus(pause))) {
            return false;
        }

        Stopwatch call = Stopwatch.start();
        ReceiveQueue.Reply reply;
        try {
            Duration expected = quiet.isZero() ? pause : Waits.min(settings.pollInterval(), HEARTBEAT);
            boolean listens = wanted > 0 && shouldListen(expected) && worker.pool.join(this);
            Duration listening = listens ? expected : Duration.ZERO;
            reply = worker.connections.call(
                listening, connection -> takeOrListen(connection, wanted, listening, pause));
        } finally {
            worker.pool.leave(this);
        }
        sinceCall = call;
        quiet = settings.endsWhenEmpty() ? Duration.ZERO : reply.quiet();

        List<Lease> leases = reply.leases();
        held.add(leases, generation);

        if (reply.obstacle() != null) {
            worker.fail(new ObstacleException(reply.obstacle()));
        } else if (reply.isDrained()) {
            worker.pauseReason = reply.paused();
            worker.stop();
        }

        outage = null;
        return !leases.isEmpty();
    }

    /** Listens only on the connection of a free slot, so that a small pool is enough. */
    private boolean shouldListen(Duration pause) {
        boolean hasRoom = held.size() < worker.concurrency() && worker.pool.size() > 2;
        return settings.listens() && !isBehindProxy && hasRoom && pause.compareTo(LISTEN_MIN) >= 0;
    }

    /** Takes after LISTEN, so that no event can arrive unnoticed between the two. */
    private ReceiveQueue.Reply takeOrListen(Connection connection, int wanted, Duration listening, Duration pause)
            throws SQLException {
        if (listening.isZero() || !Notifications.isSupported(connection) || !hasOwnSession(connection)) {
            return take(connection, wanted);
        }

        try (Notifications notifications = new Notifications(connection)) {
            ReceiveQueue.Reply reply = take(connection, wanted);
            BooleanSupplier isWoken = () -> worker.wake.availablePermits() > 0 || worker.pool.isContended();
            Duration timeout = Waits.min(listening, reply.quiet().isZero() ? pause : reply.quiet());

            if (reply.leases().isEmpty() && notifications.await(settings.consumer(), timeout, isWoken)) {
                worker.wake.release();
            }
            return reply;
        }
    }

    /** Behind a pooler in transaction mode, LISTEN would stay on a server session that other clients share. */
    private boolean hasOwnSession(Connection connection) throws SQLException {
        if (settings.ownSession() || Notifications.isDirect(connection, direct)) {
            return true;
        }

        isBehindProxy = true;
        Worker.LOG.log(Level.INFO, "consumer " + settings.consumer() + ": the worker polls and does not listen, "
            + "because its connection is not direct; hint: set ownSession(true) or postbox.worker.own-session=true "
            + "only if every connection has a server session of its own, as in session pooling");
        return false;
    }

    private ReceiveQueue.Reply take(Connection connection, int wanted) throws SQLException {
        worker.queue.endFrozen(connection);

        boolean mayEnd = settings.endsWhenEmpty() && wanted > 0 && held.isIdle();
        HeldLeases.Report report = held.report();

        ReceiveQueue.Reply reply = worker.queue.dispatch(connection, report, wanted, mayEnd);
        held.confirm(report, reply);
        if (reply.paused() != null && held.withdraw()) {
            worker.wake.release();
        }
        if (reply.warnings() != null) {
            logNewWarnings(reply.warnings());
        }
        return reply;
    }

    private void logNewWarnings(List<ReceiveQueue.Warning> warnings) {
        Set<List<String>> present = new HashSet<>();
        for (ReceiveQueue.Warning warning : warnings) {
            List<String> key = List.of(warning.code(), warning.subject());
            if (!warned.contains(key)) {
                worker.log(warning.level(), warning.text() + " [" + warning.code() + "]");
            }
            present.add(key);
        }
        warned = present;
    }

    private void report(Exception error, Stopwatch round) {
        if (error instanceof SQLTransientConnectionException && worker.transactionsOpen.get() > 0) {
            worker.warn("no connection is free for the heartbeat: " + Throwables.describe(error));
            return;
        }

        outage = Objects.requireNonNullElse(outage, round);
        boolean isOverdue = settings.endsWhenEmpty() && outage.hasReached(settings.statementTimeout());

        if (isDeclared && Failures.hasState(error, "PB011") && !isOverdue) {
            worker.warn("the consumer was removed, so the worker declares it again");
            isDeclared = false;
        } else if (Failures.isFatal(error) || isOverdue) {
            worker.fail(error);
        } else {
            worker.warn("the database is unavailable, and the worker keeps trying: " + Throwables.describe(error));
        }
    }

    private void leave() throws InterruptedException {
        List<String> unconfirmed = held.unconfirmedEvents();
        try {
            if (!unconfirmed.isEmpty()) {
                worker.connections.call(Duration.ZERO, connection -> take(connection, 0));
            }
        } catch (SQLException error) {
            worker.warn("cannot report the events " + unconfirmed + ", so they will run again: " + error);
        }

        try {
            if (worker.queue.isRegistered()) {
                worker.connections.call(Duration.ZERO, connection -> worker.queue.leave(connection, held.report()));
            }
        } catch (SQLException error) {
            worker.warn("cannot leave the queue, so the worker's leases will expire: " + error);
        }
    }
}
