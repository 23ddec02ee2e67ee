package postbox;

import java.sql.SQLException;
import java.time.Duration;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import javax.sql.DataSource;

/**
 * Applies the events in a consumer's receive queue, on PostgreSQL, MySQL or MariaDB. Each event has one effect, in
 * order per aggregate. Run any number of workers, in any number of processes.
 *
 * <p>{@link EventConsumer#start} returns a worker. Use {@link Postbox#worker} only for a consumer that is declared
 * elsewhere.
 *
 * <p>A running worker keeps the JVM alive. It waits out a database outage, and logs through {@link System.Logger}.
 */
public final class Worker implements AutoCloseable {
    static final System.Logger LOG = System.getLogger(Worker.class.getName());
    /** The time to record the cancelled handlers' outcomes and to leave the queue. */
    private static final Duration CLEANUP_MAX = Duration.ofSeconds(5);
    private static final Duration FOREVER = Duration.ofNanos(Long.MAX_VALUE);

    /** The only thread of a worker that keeps the JVM alive. */
    final Thread supervisor;
    private final WorkerState state;
    private final CompletableFuture<Void> ended = new CompletableFuture<>();

    private Worker(WorkerSettings settings) {
        state = new WorkerState(settings);
        supervisor = new Thread(this::run, "postbox-" + settings.consumer());
        supervisor.setDaemon(false);
    }

    /**
     * Returns a stage that completes when the worker has ended. It completes normally after {@link #close}, and
     * exceptionally if the queue, the consumer or a privilege has gone missing.
     */
    public CompletionStage<Void> ended() {
        return ended.minimalCompletionStage();
    }

    /** Begins the shutdown, and returns at once. Use it to stop several workers within one deadline. */
    public void stop() {
        state.stop();
    }

    /**
     * Stops taking events, and waits for the running handlers, at most until a {@link Builder#shutdownTimeout}. Called
     * from a handler, it does not wait.
     */
    @Override
    public void close() {
        stop();
        if (!state.ownsCurrentThread()) {
            ended.exceptionally(error -> null).join();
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
        if (Waits.endsWithin(dispatcher, Objects.requireNonNullElse(state.settings.shutdownTimeout(), FOREVER))) {
            return;
        }

        state.isCancelling = true;
        if (!Waits.endsWithin(dispatcher, CLEANUP_MAX)) {
            state.warn("the database did not answer during the shutdown, so the worker's leases will expire");
        }
    }

    /** The settings of a worker. {@link Postbox#worker} creates one. */
    public static final class Builder implements TestRelay.Recipient {
        /** The limit of the procedure {@code dispatch}. */
        private static final int BATCH_MAX = 10_000;

        private final Postbox postbox;
        private final DataSource dataSource;
        private final String consumer;
        private final Handlers handlers;
        private Transactions transactions;
        private boolean declares;
        private RetryPolicy retry = RetryPolicy.create();
        private int concurrency = 1;
        private boolean isConcurrencyFromPool;
        private int batch = 1;
        private Duration pollInterval = Duration.ofMillis(500);
        private boolean listen = true;
        private boolean ownSession;
        private String name;
        private Duration timeout;
        private Duration statementTimeout = Duration.ofSeconds(30);
        private Duration warnAfter = Duration.ofSeconds(60);
        private Duration shutdownTimeout;

        Builder(Postbox postbox, DataSource dataSource, String consumer, Handlers handlers) {
            this.postbox = postbox;
            this.dataSource = dataSource;
            this.consumer = Objects.requireNonNull(consumer);
            this.handlers = Objects.requireNonNull(handlers);
            transactions = Transactions.of(dataSource);
        }

        /**
         * Makes the worker first store its consumer in the database, with the event types that have a handler. The
         * consumer then ignores other types, unless there is a fallback. By default, the consumer must exist already.
         *
         * <p>A type stays listed until {@code postbox consumers remove NAME --type TYPE} removes it. While no worker
         * has a handler for a listed type, its events wait, and step aside after five minutes. They return when a
         * worker has a handler.
         */
        public Builder declare() {
            declares = true;
            return this;
        }

        /** Does what {@link #declare()} does, and also stores the consumer's retry policy. */
        public Builder declare(RetryPolicy policy) {
            retry = Objects.requireNonNull(policy);
            return declare();
        }

        /** Sets how many handlers run at once. The default is 1. The pool's workers leave one connection free. */
        public Builder concurrency(int threads) {
            require(threads >= 1, "concurrency is " + threads + ", but must be at least 1");
            concurrency = threads;
            isConcurrencyFromPool = false;
            return this;
        }

        /**
         * Sets how many events share a transaction, up to 10,000. The default is 1. A batch is much faster, but its
         * slowest event delays the others. If it fails, its events run alone, and none has used an attempt.
         */
        public Builder batch(int events) {
            require(events >= 1 && events <= BATCH_MAX, "batch is " + events + ", but must be 1 to " + BATCH_MAX);
            batch = events;
            return this;
        }

        /** Sets the longest time between two looks at an empty queue, at least 10 ms. The default is 500 ms. */
        public Builder pollInterval(Duration interval) {
            require(interval.compareTo(WorkerState.PAUSE_MIN) >= 0,
                "the poll interval " + interval + " is below 10 ms");
            pollInterval = interval;
            return this;
        }

        /**
         * Sets whether an idle worker holds a connection to wait for PostgreSQL's notification of new events. The
         * default is true. Behind a pooler, the worker only polls, unless {@link #ownSession} is set.
         */
        public Builder listen(boolean listens) {
            listen = listens;
            return this;
        }

        /**
         * States that every connection has a server session of its own, so that the worker also listens behind a pooler
         * in session mode. Never set it for a pooler in transaction mode. The default is false.
         */
        public Builder ownSession(boolean hasOwnSession) {
            ownSession = hasOwnSession;
            return this;
        }

        /** Sets the name under which operators see the worker. The default is {@code HOST:PID}. */
        public Builder name(String label) {
            name = Objects.requireNonNull(label);
            return this;
        }

        /**
         * Limits the time of one transaction's handlers. The worker then interrupts their thread, closes their
         * connection and counts an attempt, whether or not they return. By default there is no limit.
         */
        public Builder timeout(Duration limit) {
            timeout = positive("timeout", limit);
            return this;
        }

        /** Limits each of the worker's own statements, and its wait for a connection. The default is 30 seconds. */
        public Builder statementTimeout(Duration limit) {
            statementTimeout = positive("statementTimeout", limit);
            return this;
        }

        /** Sets when the worker logs that a handler is still running. The default is 60 seconds. */
        public Builder warnAfter(Duration time) {
            warnAfter = positive("warnAfter", time);
            return this;
        }

        /**
         * Sets how long a shutdown waits before it cancels the running handlers, which uses no attempt. The worker ends
         * at most five seconds later. By default there is no limit.
         */
        public Builder shutdownTimeout(Duration limit) {
            require(!limit.isNegative(), "shutdownTimeout is " + limit + ", but must not be negative");
            shutdownTimeout = limit;
            return this;
        }

        /** Lets a framework manage the handlers' transactions, which must be in the worker's database. */
        public Builder transactions(Transactions managed) {
            transactions = Objects.requireNonNull(managed);
            return this;
        }

        /**
         * Starts the worker's threads, and returns after their first attempt to read the queue.
         *
         * @throws SQLException if the queue, the consumer or a privilege is missing, or if the declaration is invalid,
         *     but not for an outage
         */
        public Worker start() throws SQLException {
            Worker worker = launch(false);
            worker.awaitStart();
            return worker;
        }

        /**
         * Applies events until none is due, for tests and cron jobs. It does not wait for later retries.
         *
         * @throws SQLException as {@link #start} does, and after an outage as long as the statement timeout
         * @throws InterruptedException after a graceful shutdown, if the calling thread was interrupted
         */
        public void runUntilEmpty() throws SQLException, InterruptedException {
            launch(true).awaitEnd();
        }

        /** Runs as many handlers at once as the worker's share of the pool allows, up to the limit. */
        Builder concurrencyFromPool(int limit) {
            concurrency = limit;
            isConcurrencyFromPool = true;
            return this;
        }

        RetryPolicy retry() {
            return retry;
        }

        WorkerSettings settings(boolean endsWhenEmpty) {
            require(batch == 1 || !handlers.hasAnyWithoutTransaction(),
                "batch is " + batch + ", but " + consumer + " has a handler without a transaction; hint: set it to 1");

            boolean listens = listen && OptionalClasses.PGJDBC && !endsWhenEmpty;
            boolean sharesPool = isConcurrencyFromPool && handlers.hasAnyWithTransaction();
            return new WorkerSettings(
                postbox, dataSource, transactions, consumer, handlers, name, concurrency, sharesPool, batch,
                pollInterval, listens, ownSession, timeout, statementTimeout, warnAfter, shutdownTimeout, endsWhenEmpty,
                declares, retry);
        }

        Worker launch(boolean endsWhenEmpty) {
            Worker worker = new Worker(settings(endsWhenEmpty));
            worker.supervisor.start();
            return worker;
        }

        private static Duration positive(String setting, Duration time) {
            require(time.compareTo(Duration.ZERO) > 0, setting + " is " + time + ", but must be positive");
            return time;
        }

        private static void require(boolean condition, String problem) {
            if (!condition) {
                throw new IllegalArgumentException(problem);
            }
        }
    }
}
