package postbox;

import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLTransientConnectionException;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;

/** Takes leases for all of a worker's slots, and sends its heartbeats. */
final class Dispatcher {
    private static final Duration HEARTBEAT = Duration.ofSeconds(1);
    /** How often a worker without a free slot looks for leases that have waited too long. */
    private static final Duration PAUSE_BUSY = Duration.ofMillis(100);
    /** Listening costs two round trips, which a shorter wait is not worth. */
    private static final Duration LISTEN_MIN = Duration.ofMillis(40);
    /** The limit of the procedure {@code dispatch}. */
    private static final int LEASES_MAX = 10_000;

    private final WorkerState worker;
    private final WorkerSettings settings;
    private final HeldLeases held;
    private Stopwatch sinceCall = Stopwatch.start();
    /** Null while the database answers. */
    private Stopwatch outage;
    private boolean isDeclared;

    Dispatcher(WorkerState worker) {
        this.worker = worker;
        settings = worker.settings;
        held = worker.held;
    }

    /** Returns once the worker is stopping and holds no lease. */
    void run() throws InterruptedException {
        Duration pause = WorkerState.PAUSE_MIN;
        while (!worker.stopping.isDone() || held.size() > 0) {
            Stopwatch round = Stopwatch.start();
            Duration pauseMax = Waits.min(settings.pollInterval(), HEARTBEAT);
            try {
                pause = step(pause) ? WorkerState.PAUSE_MIN : pause;
            } catch (SQLException | RuntimeException error) {
                report(error, round);
                pauseMax = WorkerState.RECONNECT_DELAY;
            }

            if (worker.failure.get() == null) {
                worker.started.complete(null);
            }
            if (outage == null && held.size() >= settings.concurrency()) {
                pauseMax = PAUSE_BUSY;
            }

            boolean isWoken = worker.wake.tryAcquire(pause.minus(round.elapsed()).toNanos(), TimeUnit.NANOSECONDS);
            worker.wake.drainPermits();
            pause = isWoken ? WorkerState.PAUSE_MIN : Waits.doubled(pause, pauseMax);
        }

        leave();
    }

    /** Calls the database if there is a reason to, and returns whether that gave any lease. */
    private boolean step(Duration pause) throws SQLException, InterruptedException {
        boolean hasDropped = held.dropOverdue();
        int wanted = hasDropped ? 0 : Math.min(held.wanted(settings.concurrency()), LEASES_MAX);
        if (wanted == 0 && !hasDropped && !sinceCall.hasReached(HEARTBEAT.minus(pause))) {
            return false;
        }

        if (settings.declares() && !isDeclared) {
            worker.connections.call(Duration.ZERO, worker.queue::declare);
            isDeclared = true;
        }

        boolean mayEnd = settings.endsWhenEmpty() && wanted > 0 && held.isIdle();
        Duration listening = wanted > 0 && shouldListen(pause) ? pause : Duration.ZERO;
        Stopwatch call = Stopwatch.start();
        List<Lease> leases = worker.connections.call(listening, connection -> take(connection, wanted, listening));
        sinceCall = call;
        held.add(leases);

        if (leases.isEmpty() && mayEnd && worker.connections.call(Duration.ZERO, worker.queue::isDrained)) {
            worker.stop();
        }
        if (!leases.isEmpty() && !leases.get(0).isGuarded()) {
            worker.wake.release(); // take() fills only one slot
        }

        outage = null;
        return !leases.isEmpty();
    }

    /** Listens only on the connection of a free slot, so that a small pool is enough. */
    private boolean shouldListen(Duration pause) {
        return settings.listens() && held.size() < settings.concurrency() && pause.compareTo(LISTEN_MIN) >= 0;
    }

    /** Takes after LISTEN, so that no event can arrive unnoticed between the two. */
    private List<Lease> take(Connection connection, int wanted, Duration listening) throws SQLException {
        if (listening.isZero() || !Notifications.isSupported(connection)) {
            return worker.queue.lease(connection, held, wanted);
        }

        try (Notifications notifications = new Notifications(connection)) {
            List<Lease> leases = worker.queue.lease(connection, held, wanted);
            BooleanSupplier isWoken = () -> worker.wake.availablePermits() > 0;
            if (leases.isEmpty() && notifications.await(settings.consumer(), listening, isWoken)) {
                worker.wake.release();
            }
            return leases;
        }
    }

    private void report(Exception error, Stopwatch round) {
        if (error instanceof SQLTransientConnectionException && worker.transactionsOpen.get() > 0) {
            worker.warn("no connection is free for the heartbeat: " + Failures.describe(error));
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
            worker.warn("the database is unavailable, and the worker keeps trying: " + Failures.describe(error));
        }
    }

    private void leave() throws InterruptedException {
        try {
            if (worker.queue.isRegistered()) {
                worker.connections.call(Duration.ZERO, worker.queue::leave);
            }
        } catch (SQLException error) {
            worker.warn("cannot leave the queue, so the worker's leases will expire: " + error);
        }
    }
}
