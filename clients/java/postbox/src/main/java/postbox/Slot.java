package postbox;

import java.sql.SQLException;
import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeoutException;

/** Runs one lease after another. It watches each {@link Attempt} from outside, and records how that has ended. */
final class Slot {
    /** The precision of the deadlines. */
    private static final Duration TICK = Duration.ofMillis(50);
    /** When the worker begins to ask whether a handler still has its lease. */
    private static final Duration WATCH_AFTER = Duration.ofSeconds(2);
    /** The time that {@code fail_lease} may need to terminate a session. */
    private static final Duration SEIZE_MAX = Duration.ofSeconds(3);

    private final WorkerState worker;

    Slot(WorkerState worker) {
        this.worker = worker;
    }

    void run() throws InterruptedException {
        for (Lease lease = worker.held.start(); lease != null; lease = worker.held.start()) {
            run(new Attempt(worker, lease), lease);
            worker.wake.release();
        }
    }

    private void run(Attempt attempt, Lease lease) throws InterruptedException {
        try {
            boolean mayBegin = attempt.hasTransaction ? awaitConnection() : !worker.held.hasExpired();
            if (!mayBegin || !worker.held.begin(lease)) {
                worker.held.finish(lease); // the database returns a lease that is not held
                return;
            }

            runOnNewThread(attempt, lease);
        } finally {
            release(attempt);
        }

        Optional<LeaseFailure> failure = attempt.failure();
        if (failure.isEmpty() && !attempt.hasTransaction) {
            worker.held.complete(lease);
        } else if (failure.isEmpty() || record(attempt, lease, failure.get())) {
            worker.held.finish(lease);
        } else {
            worker.held.abandon(lease);
        }
    }

    /** Returns false if the worker stops first. */
    private boolean awaitConnection() throws InterruptedException {
        if (worker.pool.join(this)) {
            return true;
        }

        // A listening dispatcher gives way at once, which is no reason to warn.
        Stopwatch waiting = Stopwatch.start();
        boolean mayWarn = !worker.settings.sharesPool(); // the hint is only for a concurrency that the user has set

        while (!worker.pool.awaitTurn(this, TICK)) {
            if (worker.isCancelling || worker.stopping.isDone()) {
                return false;
            }
            if (mayWarn && waiting.hasReached(TICK) && !worker.hasWaitedForPool.getAndSet(true)) {
                worker.warn("handlers wait for a connection, because the pool has only " + worker.pool.size()
                    + "; hint: give it one more than the total concurrency of its workers");
            }
        }
        return true;
    }

    private void release(Attempt attempt) throws InterruptedException {
        try {
            attempt.release();
        } finally {
            worker.pool.leave(this);
        }
    }

    /** A new thread is Java's only way to drop the thread-local values that earlier handlers have left. */
    private void runOnNewThread(Attempt attempt, Lease lease) throws InterruptedException {
        FutureTask<Void> running = new FutureTask<>(attempt::run, null);
        worker.newThread(running, Thread.currentThread().getName() + "-handler").start();

        try {
            watch(running, attempt, lease);
        } catch (InterruptedException workerEnded) {
            running.cancel(true);
            throw workerEnded;
        }
    }

    /** Returns when the attempt has ended or is cancelled. */
    private void watch(Future<?> running, Attempt attempt, Lease lease) throws InterruptedException {
        boolean hasWarned = false;

        while (!Waits.endsWithin(running, TICK)) {
            Attempt.Progress progress = attempt.progress();
            Exception reason = reasonToCancel(attempt, progress, lease);
            if (reason != null && attempt.cancel(progress, reason)) {
                return;
            }

            boolean isHandling = progress.step() == Attempt.Step.HANDLING;
            if (isHandling && !hasWarned && progress.since().hasReached(worker.settings.warnAfter())) {
                attempt.warn("the handler is still running after " + worker.settings.warnAfter(), null);
                hasWarned = true;
            }
        }
    }

    /** Returns null if there is none. */
    private Exception reasonToCancel(Attempt attempt, Attempt.Progress progress, Lease lease) {
        WorkerSettings settings = worker.settings;
        boolean hasTransaction = attempt.hasTransaction;
        boolean isHandling = progress.step() == Attempt.Step.HANDLING;

        if (!isHandling && progress.since().hasReached(settings.statementTimeout())) {
            return Connections.silent(settings.statementTimeout());
        }
        if (isHandling && !settings.timeout().isZero() && progress.since().hasReached(settings.timeout())) {
            return new TimeoutException("the handler exceeded its timeout of " + settings.timeout());
        }
        // Without a counted attempt, this event would end every restarted process too.
        if (isHandling && worker.stopping.isDone() && attempt.isExiting()) {
            return new IllegalStateException("the handler called System.exit; hint: throw an exception instead");
        }

        boolean isWatched = isHandling && progress.since().hasReached(WATCH_AFTER);
        if (isWatched && worker.held.watch(lease, hasTransaction)) {
            return new CancellationException("the handler has lost its " + (hasTransaction ? "transaction" : "lease"));
        }
        if (!hasTransaction && worker.held.hasExpired()) {
            return new RetryLaterException(Duration.ZERO, "the worker's heartbeats do not reach the database");
        }
        if (worker.isCancelling && progress.step() != Attempt.Step.CLOSING) {
            return new RetryLaterException(Duration.ZERO, "the worker shut down before the handler returned");
        }
        return null;
    }

    /**
     * Tries until the failure is stored. Otherwise the event would run again, even if some writes have stayed. Returns
     * false if a stopping worker gives up, because an outage must not hold up a shutdown for ever.
     */
    private boolean record(Attempt attempt, Lease lease, LeaseFailure failure) throws InterruptedException {
        Stopwatch trying = Stopwatch.start();
        boolean hasLogged = false;

        for (Duration pause = WorkerState.PAUSE_MIN; ; pause = Waits.doubled(pause, WorkerState.RECONNECT_DELAY)) {
            try {
                LeaseFailure.Outcome outcome = worker.connections.call(
                    SEIZE_MAX, connection -> worker.queue.fail(connection, lease, failure, attempt.hasTransaction));
                if (!outcome.isRoutine()) {
                    boolean hasEnded = outcome.name().equals("ended");
                    String note = hasEnded ? "it ended its own transaction, so check its writes" : outcome.note();
                    attempt.logFailure(failure, note, outcome.isDead());
                }
                return true;
            } catch (SQLException error) {
                if (!hasLogged) {
                    attempt.logFailure(failure, null, false);
                }
                hasLogged = true;
                attempt.warn("cannot record the failure yet: " + error, null);
            }

            if (worker.stopping.isDone() && trying.hasReached(worker.settings.statementTimeout())) {
                return false;
            }
            Thread.sleep(pause);
        }
    }
}
