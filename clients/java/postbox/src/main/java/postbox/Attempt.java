package postbox;

import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Stream;
import postbox.internal.Throwables;

/**
 * One lease's handlers, and their transaction if they have one. It runs on a thread that its {@link Slot} can abandon
 * at any step. From then on, the connection belongs to the slot.
 */
final class Attempt {
    /** Limits the probe and the closing of a cancelled connection, which may still be busy. */
    private static final Duration CLEANUP_MAX = Duration.ofSeconds(1);

    final boolean hasTransaction;
    private final WorkerState worker;
    private final WorkerSettings settings;
    private final Lease lease;
    private final boolean isPlainJdbc;
    private final CompletableFuture<Void> discarded = new CompletableFuture<>();
    private volatile LeaseStatements statements;
    private volatile Handle handle;
    private volatile Message current;
    /** The id of the event whose handler has thrown. It is empty if none has, or if the handler takes a list. */
    private volatile String failedEventId = "";
    private volatile boolean hasEndedTransaction;

    // This object's monitor guards these fields.
    private Progress progress = new Progress(Step.BEGINNING, Stopwatch.start());
    private Thread thread;
    private Connection connection;
    private Throwable failure;
    private boolean isCancelled;
    private boolean isDone;

    Attempt(WorkerState worker, Lease lease) {
        this.worker = worker;
        this.lease = lease;
        settings = worker.settings;
        isPlainJdbc = settings.transactions() instanceof JdbcTransactions;
        current = lease.messages().getFirst();
        hasTransaction = settings.handlers().needsTransaction(current);
    }

    void run() {
        try {
            enter(Step.BEGINNING);
            if (!hasTransaction) {
                enter(Step.HANDLING);
                runWithoutTransaction();
            } else if (settings.transactions() instanceof JdbcTransactions plain) {
                try (Connection borrowed = plain.dataSource().getConnection()) {
                    adopt(borrowed); // on MySQL, leaving autocommit mode is already a round trip
                    JdbcTransactions.run(borrowed, this::apply);
                }
            } else {
                settings.transactions().run(this::apply);
            }
        } catch (Throwable error) { // also an Error, so that an event which overflows the stack becomes dead
            fail(error);
        }

        synchronized (this) {
            isDone = true;
        }
    }

    synchronized Progress progress() {
        return progress;
    }

    /** Whether the handler has called {@code System.exit}, which never returns, and waits for the worker's end. */
    synchronized boolean isExiting() {
        return thread != null && Stream.of(thread.getStackTrace()).anyMatch(
            frame -> frame.getClassName().equals(Runtime.class.getName()) && frame.getMethodName().equals("exit"));
    }

    /** Returns false if the attempt has moved on since the caller looked. */
    boolean cancel(Progress seen, Exception reason) throws InterruptedException {
        synchronized (this) {
            if (isDone || progress != seen) {
                return false;
            }

            isCancelled = true;
            fail(reason);
            if (handle != null) {
                handle.kill();
            }
            if (thread != null && seen.step() != Step.CLOSING) {
                reason.setStackTrace(thread.getStackTrace()); // shows where the handler hangs
                thread.interrupt();
            }
        }

        if (seen.step() == Step.HANDLING) {
            warn("cancelling the handler, because " + reason.getMessage(), null);
            if (hasTransaction && !handle.isBusy()) {
                Waits.endsWithin(worker.threads.submit(this::probe), CLEANUP_MAX);
            }
        }
        return true;
    }

    /** Closes the connection unless the attempt has ended by itself. The slot calls this once, in every case. */
    void release() throws InterruptedException {
        Connection abandoned;
        synchronized (this) {
            isCancelled = isCancelled || !isDone;
            abandoned = isCancelled ? connection : null;
            if (connection != null) {
                worker.transactionsOpen.decrementAndGet();
            }
        }

        if (abandoned == null) {
            discarded.complete(null);
        } else {
            Waits.endsWithin(Connections.discardLater(abandoned).thenAccept(discarded::complete), CLEANUP_MAX);
        }
    }

    /** Returns nothing after a success. A failure to begin is logged, or ends the worker if waiting cannot help. */
    synchronized Optional<LeaseFailure> failure() {
        if (failure == null) {
            return Optional.empty();
        }
        if (hasEndedTransaction) {
            return Optional.of(new LeaseFailure(LeaseFailure.Kind.ENDED, failure, ""));
        }
        if (progress.step() != Step.BEGINNING) {
            LeaseFailure.Kind otherwise = hasTransaction ? LeaseFailure.Kind.ERROR : LeaseFailure.Kind.EXTERNAL;
            return Optional.of(LeaseFailure.of(failure, otherwise, isCancelled ? "" : failedEventId));
        }

        if (!isCancelled && Failures.isFatal(failure)) {
            worker.fail(failure);
        } else if (!Failures.isConflict(failure)) {
            warn("cannot begin the handler: " + Throwables.describe(failure), null);
        }
        return Optional.of(new LeaseFailure(LeaseFailure.Kind.NOT_BEGUN, failure, ""));
    }

    /** A failed batch is only a warning, because its events run again alone. The note may be null. */
    void logFailure(LeaseFailure failed, String note, boolean isDead) {
        boolean isBatch = lease.messages().size() > 1;
        boolean isError = isDead || failed.isHandlerFailure() && !isBatch;
        Level level = isError ? Level.ERROR : Level.WARNING;

        String batch = isBatch ? " in a batch of " + lease.messages().size() : "";
        String problem = "the handler failed" + batch + (note == null ? "" : ": " + note);
        worker.failureLog.add(level, current, problem, failed.error(), isDead);
    }

    /** The cause may be null. */
    void warn(String problem, Throwable cause) {
        String subject = "consumer " + settings.consumer() + ", event " + current.eventId();
        String batch = lease.messages().size() > 1 ? " in a batch of " + lease.messages().size() : "";
        Worker.LOG.log(Level.WARNING, subject + batch + ": " + problem, cause);
    }

    /** Leaves out the repeats, because no rebuild can undo an external call. */
    private void runWithoutTransaction() throws Exception {
        List<Message> firstDeliveries = lease.messages().stream().filter(message -> !message.isRepeat()).toList();
        for (List<Message> call : settings.handlers().calls(firstDeliveries)) {
            runHandler(null, call);
        }
    }

    private Void apply(Connection tx) throws Exception {
        begin(tx);

        enter(Step.HANDLING);
        try {
            runHandlers();
        } catch (Throwable error) {
            fail(error);
            enter(Step.CLOSING);
            inspect(error);
            throw error;
        }

        finish();
        return null;
    }

    private void begin(Connection tx) throws SQLException {
        adopt(tx);
        try {
            statements = new LeaseStatements(tx, settings.postbox().dialect(tx), lease);
            statements.begin();
        } catch (SQLException error) {
            if (!Failures.isConflict(error)) {
                Connections.discard(tx);
            }
            throw error;
        }

        handle = new Handle(tx);
    }

    /** A framework's flush and its callbacks before the commit can publish too, so they run after each part. */
    private void runHandlers() throws Exception {
        handle.lend(lent -> {
            for (List<Message> part : lease.parts()) {
                if (part.getFirst().isRepeat()) {
                    Repeats.run(lent, tx -> runPart(tx, part));
                } else {
                    runPart(lent, part);
                }
            }
            return null;
        });
    }

    private Void runPart(Connection lent, List<Message> part) throws Exception {
        return settings.runHandler(lent, tx -> {
            for (List<Message> call : settings.handlers().calls(part)) {
                handle.checkAlive();
                runHandler(tx, call);
            }
            return null;
        });
    }

    /** The transaction is null if the handler has none. */
    private void runHandler(Connection tx, List<Message> call) throws Exception {
        current = call.getFirst();
        try {
            worker.context.run(() -> settings.handlers().dispatch(tx, call));
        } catch (Exception error) {
            failedEventId = settings.handlers().takesList() ? "" : current.eventId();
            throw error;
        } finally {
            // The flag must not reach a batch's next handler. A cancellation also kills the handle, so it is not lost.
            Thread.interrupted();
        }
    }

    private void finish() throws SQLException {
        enter(Step.CLOSING);
        try {
            handle.checkSucceeded();
            // An ORM sends its statements past the handle.
            boolean mayHaveFailed = !isPlainJdbc || handle.mayHaveFailed();
            if (!statements.finish(isPlainJdbc, mayHaveFailed ? statements.lastErrors() : LastErrors.NONE)) {
                warn("the handler committed by itself, so its writes were not atomic", null);
            }
        } catch (SQLException error) {
            fail(error);

            if (Failures.hasState(error, "25P02")) {
                inspect(error);
            } else if (handle.isUnwrapped() || !Failures.isConflict(error)) {
                Connections.discard(statements.tx());
            }
            throw error;
        }

        synchronized (this) {
            progress = new Progress(Step.CLOSING, Stopwatch.start()); // the commit has a deadline of its own
        }
    }

    /** Finds out what a failed handler has left of its transaction and its connection. */
    private void inspect(Throwable error) {
        if (!probe() || handle.isUnwrapped() || Failures.spoilsConnection(error)) {
            Connections.discard(statements.tx());
        }
    }

    /** Returns whether the connection still works. */
    private boolean probe() {
        try {
            LastErrors lastErrors = statements.lastErrors();
            hasEndedTransaction = statements.probe();
            if (hasEndedTransaction) {
                lastErrors.rollback(statements.tx()).ifPresent(this::blameServer);
            }
            return true;
        } catch (SQLException _) {
            return false;
        }
    }

    /** Records that the server has ended the transaction with this error, and not the handler. */
    private synchronized void blameServer(SQLException rollback) {
        hasEndedTransaction = false;
        if (Failures.rollsBack(rollback) && !Failures.rollsBack(failure)) {
            failure = rollback; // the handler's error has lost this cause
        }
    }

    private void adopt(Connection borrowed) {
        synchronized (this) {
            if (!isCancelled && connection == null) {
                connection = borrowed;
                worker.transactionsOpen.incrementAndGet();
            }
        }
        enter(Step.BEGINNING);
    }

    /** Starts the step's deadline, or throws if the attempt is cancelled. */
    private void enter(Step step) {
        synchronized (this) {
            Thread.interrupted(); // a callback may have left the flag set, which disturbs drivers and pools
            if (!isCancelled) {
                thread = Thread.currentThread();
                progress = new Progress(step, Stopwatch.start());
                return;
            }
        }

        // A rollback would mislead the slot's probe, and would return the connection to the pool.
        discarded.join();
        throw new CancellationException("the worker has cancelled this transaction");
    }

    /** Keeps the first error, because later ones follow from it. */
    private synchronized void fail(Throwable error) {
        if (failure != null) {
            return;
        }

        failure = error;
        if (Failures.requestedPause(error).isPresent()) {
            worker.held.pauseFor(lease);
        }
    }

    enum Step { BEGINNING, HANDLING, CLOSING }

    record Progress(Step step, Stopwatch since) {}
}
