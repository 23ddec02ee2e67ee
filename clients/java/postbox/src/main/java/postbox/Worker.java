package postbox;

import java.sql.SQLException;
import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;

/**
 * A running copy of an {@link EventConsumer}, which {@link EventConsumer#start} returns. Run any number of workers, in
 * any number of processes.
 *
 * <p>A running worker keeps the JVM alive. It waits out a database outage, and logs through {@link System.Logger}.
 */
public final class Worker implements AutoCloseable {
    static final System.Logger LOG = System.getLogger(Worker.class.getName());
    /** The time to record the cancelled handlers' outcomes and to leave the queue. */
    private static final Duration CLEANUP_MAX = Duration.ofSeconds(5);

    /** The only thread of a worker that can keep the JVM alive. */
    final Thread supervisor;
    private final WorkerState state;
    private final CompletableFuture<Void> ended = new CompletableFuture<>();

    Worker(WorkerSettings settings, boolean keepsJvmAlive) {
        state = new WorkerState(settings);
        supervisor = new Thread(this::run, "postbox-" + settings.consumer());
        supervisor.setDaemon(!keepsJvmAlive);
    }

    /**
     * Returns a stage that completes when the worker has ended. It completes normally after {@link #close}, and
     * exceptionally if the queue or a privilege has gone missing.
     */
    public CompletionStage<Void> ended() {
        return ended.minimalCompletionStage();
    }

    /** Begins the shutdown, and returns at once. Use it to stop several workers within one deadline. */
    public void stop() {
        state.stop();
    }

    /**
     * Stops taking events, and waits for the running handlers, at most until {@link EventConsumer#shutdownTimeout}.
     * Called from a handler, it does not wait.
     */
    @Override
    public void close() {
        stop();
        if (!state.ownsCurrentThread()) {
            ended.exceptionally(_ -> null).join();
        }
    }

    /** Returns after the first attempt to read the queue, or throws the error that has ended the worker. */
    void awaitStart() throws SQLException {
        try {
            CompletableFuture.anyOf(state.started, ended).join();
        } catch (CompletionException error) {
            throw Failures.unwrap(error);
        }
    }

    /** Returns when the worker has ended, or throws its error. An interrupt shuts the worker down first. */
    void awaitEnd() throws SQLException, InterruptedException {
        try {
            ended.get();
        } catch (ExecutionException error) {
            throw Failures.unwrap(error);
        } finally {
            close();
        }
    }

    /** Returns the reason if a handler's pause has ended this run until empty. */
    Optional<String> pauseReason() {
        return Optional.ofNullable(state.pauseReason);
    }

    private void run() {
        if (state.settings.sharesPool()) {
            state.pool.addSharer();
        }

        try {
            supervise();
        } catch (Throwable error) {
            state.fail(error);
        }

        if (state.settings.sharesPool()) {
            state.pool.removeSharer();
        }
        state.held.close();
        state.threads.shutdownNow();
        state.failureLog.flush();

        Throwable failure = state.failure.get();
        if (failure == null) {
            ended.complete(null);
        } else {
            ended.completeExceptionally(failure);
        }
    }

    /** Starts the slots and the dispatcher, and later runs the shutdown's timers. */
    private void supervise() throws InterruptedException {
        for (int slot = 0; slot < state.settings.concurrency(); slot++) {
            state.spawn(new Slot(state)::run);
        }
        Future<?> dispatcher = state.spawn(new Dispatcher(state)::run);

        state.stopping.join();
        if (Waits.endsWithin(dispatcher, state.settings.shutdownTimeout())) {
            return;
        }

        state.isCancelling = true;
        if (!Waits.endsWithin(dispatcher, CLEANUP_MAX)) {
            state.warn("the database did not answer during the shutdown, so the worker's leases will expire");
        }
    }
}
