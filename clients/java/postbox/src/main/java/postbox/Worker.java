package postbox;

import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicReference;
import javax.sql.DataSource;
import postbox.ReceiveQueue.Lease;

/**
 * Applies the events in a consumer's receive queue, on PostgreSQL, MySQL or MariaDB. Each event has one effect, in
 * order per aggregate. Run any number of workers, in any number of processes.
 *
 * <pre>{@code
 * Worker worker = postbox.worker(dataSource, "billing", handlers).concurrency(4).start();
 * Runtime.getRuntime().addShutdownHook(new Thread(worker::close));
 * }</pre>
 *
 * <p>The worker's threads keep the JVM alive. They wait out a database outage, and log through {@link System.Logger}.
 */
public final class Worker implements AutoCloseable {
    static final System.Logger LOG = System.getLogger(Worker.class.getName());
    /** An idle worker asks again after a time that doubles from this value up to its poll interval. */
    private static final Duration IDLE_MIN = Duration.ofMillis(10);
    /** The wait after the database has failed. */
    private static final Duration RECONNECT_DELAY = Duration.ofSeconds(1);

    private final DataSource dataSource;
    private final ReceiveQueue queue;
    private final LeaseRunner runner;
    private final Duration pollInterval;
    private final List<Thread> threads = new ArrayList<>();
    private final AtomicInteger running;
    /** One idle thread listens for all, so the worker never needs more connections than it has threads. */
    private final Semaphore listener;
    private final Object wake = new Object();
    private final AtomicReference<Throwable> failure = new AtomicReference<>();
    /** Completes after the first look at the queue. */
    private final CompletableFuture<Void> started = new CompletableFuture<>();
    private final CompletableFuture<Void> ended = new CompletableFuture<>();
    private volatile boolean stopping;

    private Worker(Builder settings) {
        dataSource = settings.dataSource;
        queue = new ReceiveQueue(settings.postbox, settings.consumer, settings.batch);
        runner = new LeaseRunner(queue, settings.handlers, settings.transactions, dataSource);
        pollInterval = settings.pollInterval;
        listener = new Semaphore(settings.listen && OptionalClasses.PGJDBC ? 1 : 0);
        running = new AtomicInteger(settings.concurrency);
        for (int number = 1; number <= settings.concurrency; number++) {
            Thread thread = new Thread(this::run, "postbox-" + settings.consumer + "-" + number);
            thread.setDaemon(false);
            threads.add(thread);
        }
    }

    /**
     * Returns a stage that completes when the worker has ended. It completes normally after {@link #close}, and
     * exceptionally if the queue, the consumer or a privilege has gone missing.
     */
    public CompletionStage<Void> ended() {
        return ended.minimalCompletionStage();
    }

    /** Stops taking events, and waits for the running handlers to finish. Called from a handler, it does not wait. */
    @Override
    public void close() {
        stop();
        if (!threads.contains(Thread.currentThread())) {
            ended.exceptionally(error -> null).join();
        }
    }

    private void run() {
        try {
            work();
        } catch (Throwable error) {
            if (failure.compareAndSet(null, error)) {
                LOG.log(Level.ERROR, "the worker of consumer " + queue.consumer() + " ends", error);
            }
            stop();
        } finally {
            if (running.decrementAndGet() == 0) {
                if (failure.get() == null) {
                    ended.complete(null);
                } else {
                    ended.completeExceptionally(failure.get());
                }
            }
        }
    }

    private void work() throws SQLException, InterruptedException {
        Duration idle = Duration.ZERO;
        while (!stopping) {
            Lease lease;
            try {
                lease = next(idle);
            } catch (SQLException error) {
                if (Failures.isPermanent(error)) {
                    throw error;
                }
                started.complete(null);
                LOG.log(Level.WARNING, "consumer " + queue.consumer() + " waits for the database: " + error);
                pause(RECONNECT_DELAY);
                idle = Duration.ZERO;
                continue;
            }
            started.complete(null);
            if (lease != null) {
                runner.run(lease);
                Thread.interrupted(); // only close() stops the worker, and a handler may have set this flag
                idle = Duration.ZERO;
            } else {
                idle = idle.isZero() ? IDLE_MIN : idle.multipliedBy(2);
                idle = idle.compareTo(pollInterval) < 0 ? idle : pollInterval;
            }
        }
    }

    /** Looks at the queue once, and waits for at most {@code idle}. Returns null if no event is due. */
    private Lease next(Duration idle) throws SQLException, InterruptedException {
        if (!idle.isZero() && listener.tryAcquire()) {
            boolean isSupported = true;
            try (Connection connection = dataSource.getConnection()) {
                isSupported = Notifications.isSupported(connection);
                if (isSupported) {
                    return listen(connection, idle);
                }
            } finally {
                listener.release(isSupported ? 1 : 0);
            }
        }
        pause(idle);
        if (stopping) {
            return null;
        }
        try (Connection connection = dataSource.getConnection()) {
            return queue.take(connection);
        }
    }

    /** Takes after LISTEN, so that no event can arrive unnoticed between the two. */
    private Lease listen(Connection connection, Duration idle) throws SQLException {
        try (Notifications notifications = new Notifications(connection)) {
            Lease lease = queue.take(connection);
            if (lease != null || !notifications.await(queue.consumer(), idle, () -> stopping)) {
                return lease;
            }
            wakeAll();
            return queue.take(connection);
        }
    }

    private void pause(Duration time) throws InterruptedException {
        synchronized (wake) {
            if (!stopping) {
                TimeUnit.MILLISECONDS.timedWait(wake, time.toMillis());
            }
        }
    }

    private void stop() {
        stopping = true;
        wakeAll();
    }

    private void wakeAll() {
        synchronized (wake) {
            wake.notifyAll();
        }
    }

    /** The settings of a worker. {@link Postbox#worker} creates one. */
    public static final class Builder {
        /** The limit of the SQL function {@code take}. */
        private static final int BATCH_MAX = 10_000;

        private final Postbox postbox;
        private final DataSource dataSource;
        private final String consumer;
        private final Handlers handlers;
        private Transactions transactions;
        private int concurrency = 1;
        private int batch = 1;
        private Duration pollInterval = Duration.ofMillis(500);
        private boolean listen = true;

        Builder(Postbox postbox, DataSource dataSource, String consumer, Handlers handlers) {
            this.postbox = postbox;
            this.dataSource = dataSource;
            this.consumer = Objects.requireNonNull(consumer);
            this.handlers = Objects.requireNonNull(handlers);
            transactions = Transactions.of(dataSource);
        }

        /** Sets how many transactions run at once, each with a thread and a connection. The default is 1. */
        public Builder concurrency(int threads) {
            require(threads >= 1, "concurrency is " + threads + ", but must be at least 1");
            concurrency = threads;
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
            require(interval.compareTo(IDLE_MIN) >= 0, "the poll interval " + interval + " is below 10 ms");
            pollInterval = interval;
            return this;
        }

        /**
         * Sets whether an idle worker holds a connection to wait for PostgreSQL's notification of new events. The
         * default is true. Turn it off behind a pooler in transaction mode.
         */
        public Builder listen(boolean listens) {
            listen = listens;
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
         * @throws SQLException if the queue, the consumer or a privilege is missing, but not for an outage
         */
        public Worker start() throws SQLException {
            Worker worker = new Worker(this);
            worker.threads.forEach(Thread::start);
            try {
                CompletableFuture.anyOf(worker.started, worker.ended).join();
            } catch (CompletionException error) {
                if (error.getCause() instanceof SQLException cause) {
                    throw cause;
                }
                throw error;
            }
            return worker;
        }

        private static void require(boolean condition, String problem) {
            if (!condition) {
                throw new IllegalArgumentException(problem);
            }
        }
    }
}
