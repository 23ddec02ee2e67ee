package postbox;

import java.sql.SQLException;
import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicBoolean;

/** Runs one lease after another. It watches each {@link Attempt} from outside, and records how that has ended. */
record Slot(WorkerState worker) {
    /** The precision of the deadlines. */
    private static final Duration TICK = Duration.ofMillis(50);
    /** How often the worker looks whether a long handler still has its transaction. */
    private static final Duration CHECK_INTERVAL = Duration.ofSeconds(2);
    /** The time that {@code end_lease} may need to terminate a session. */
    private static final Duration SEIZE_MAX = Duration.ofSeconds(3);

    void run() throws InterruptedException {
        for (Lease lease = worker.held.start(); lease != null; lease = worker.held.start()) {
            Attempt attempt = new Attempt(worker, lease);
            try {
                watch(attempt, lease);
            } finally {
                attempt.release();
            }

            Optional<Outcome> outcome = attempt.outcome();
            if (outcome.isPresent()) {
                record(attempt, lease, outcome.get());
            }

            worker.held.finish(lease);
            worker.wake.release();
        }
    }

    /** Returns when the attempt has ended or is cancelled. */
    private void watch(Attempt attempt, Lease lease) throws InterruptedException {
        Future<?> transaction = worker.threads.submit(attempt::run);
        Future<?> check = CompletableFuture.completedFuture(null);
        AtomicBoolean isLost = new AtomicBoolean();
        Duration checkAt = CHECK_INTERVAL;
        boolean hasWarned = false;

        while (!Waits.endsWithin(transaction, TICK)) {
            Attempt.Progress progress = attempt.progress();
            Exception reason = reasonToCancel(progress, isLost.get());
            if (reason != null && attempt.cancel(progress, reason)) {
                return;
            }
            if (progress.step() != Attempt.Step.HANDLING) {
                continue;
            }

            if (!hasWarned && progress.since().hasReached(worker.settings.warnAfter())) {
                attempt.warn("the handler is still running after " + worker.settings.warnAfter(), null);
                hasWarned = true;
            }
            if (lease.isGuarded() && check.isDone() && progress.since().hasReached(checkAt)) {
                check = worker.spawn(() -> isLost.set(isLost(lease)));
                checkAt = progress.since().elapsed().plus(CHECK_INTERVAL);
            }
        }
    }

    /** Returns null if there is none. */
    private Exception reasonToCancel(Attempt.Progress progress, boolean isLost) {
        WorkerSettings settings = worker.settings;
        boolean isHandling = progress.step() == Attempt.Step.HANDLING;

        if (!isHandling && progress.since().hasReached(settings.statementTimeout())) {
            return Connections.silent(settings.statementTimeout());
        }
        if (isHandling && settings.timeout() != null && progress.since().hasReached(settings.timeout())) {
            return new TimeoutException("the handler exceeded its timeout of " + settings.timeout());
        }
        if (isHandling && isLost) {
            return new CancellationException("the handler has lost its transaction");
        }
        if (worker.isCancelling && progress.step() != Attempt.Step.CLOSING) {
            return new RetryLaterException(Duration.ZERO, "the worker shut down before the handler returned");
        }
        return null;
    }

    private boolean isLost(Lease lease) throws InterruptedException {
        try {
            return worker.connections.call(Duration.ZERO, connection -> worker.queue.isLost(connection, lease));
        } catch (SQLException outage) { // the dispatcher reports it
            return false;
        }
    }

    /** Tries until the outcome is stored. Otherwise the event would run again, even if some writes have stayed. */
    private void record(Attempt attempt, Lease lease, Outcome outcome) throws InterruptedException {
        if (outcome.kind() != Outcome.Kind.DEFERRED) {
            attempt.warn("the handler failed", outcome.error());
        }

        for (Duration pause = WorkerState.PAUSE_MIN; ; pause = Waits.doubled(pause, WorkerState.RECONNECT_DELAY)) {
            try {
                worker.connections.call(SEIZE_MAX, connection -> worker.queue.end(connection, lease, outcome));
                return;
            } catch (SQLException error) {
                attempt.warn("cannot record the failure yet: " + error, null);
            }
            Thread.sleep(pause.toMillis());
        }
    }
}
