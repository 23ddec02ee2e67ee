package postbox;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicReference;

/** What the dispatcher and the slots of a running worker share. */
final class WorkerState {
    /** A wait for new events or for the database doubles from this value. */
    static final Duration PAUSE_MIN = Duration.ofMillis(10);
    /** The longest wait after the database has failed. */
    static final Duration RECONNECT_DELAY = Duration.ofSeconds(1);
    private static final ThreadLocal<WorkerState> OWNER = new ThreadLocal<>();

    final WorkerSettings settings;
    final ReceiveQueue queue;
    final Connections connections;
    final PoolShare pool;
    final FailureLog failureLog;
    /** The context of the thread that starts the worker, which also creates this object. */
    final AmbientContext context = AmbientContext.capture();
    final HeldLeases held = new HeldLeases(this::concurrency);
    /** Daemon threads, so that a handler which never returns cannot keep the JVM alive. */
    final ExecutorService threads = Executors.newCachedThreadPool(this::newThread);
    /** A permit wakes the dispatcher. */
    final Semaphore wake = new Semaphore(0);
    final AtomicInteger transactionsOpen = new AtomicInteger();
    final AtomicBoolean hasWaitedForPool = new AtomicBoolean();
    final AtomicReference<Throwable> failure = new AtomicReference<>();
    /** Completes after the first look at the queue, unless that ends the worker. */
    final CompletableFuture<Void> started = new CompletableFuture<>();
    final CompletableFuture<Void> stopping = new CompletableFuture<>();
    /** Whether the shutdown's deadline has passed. */
    volatile boolean isCancelling;
    /** The reason of the handler's pause that has ended a run until empty, or null. */
    volatile String pauseReason;

    private final AtomicInteger threadCount = new AtomicInteger();

    WorkerState(WorkerSettings settings) {
        this.settings = settings;
        queue = new ReceiveQueue(settings, this::concurrency);
        failureLog = new FailureLog(settings.consumer(), System::nanoTime);
        pool = new PoolShare(settings.dataSource());
        connections = new Connections(settings.dataSource(), settings.statementTimeout(), threads);
    }

    /** Returns how many handlers may run now. A share changes as the pool's other consumers start and stop. */
    int concurrency() {
        return settings.sharesPool() ? Math.min(settings.concurrency(), pool.share()) : settings.concurrency();
    }

    /** Runs a part of the worker on its own thread. An exception ends the worker. */
    Future<?> spawn(Task task) {
        return threads.submit(() -> {
            try {
                task.run();
            } catch (Throwable error) {
                if (!threads.isShutdown()) {
                    fail(error);
                }
            }
        });
    }

    void stop() {
        held.stop();
        stopping.complete(null);
        wake.release();
    }

    /** Logs the error too, because nobody may be waiting for the worker's result. */
    void fail(Throwable error) {
        if (failure.compareAndSet(null, error)) {
            Worker.LOG.log(Level.ERROR, "the worker of consumer " + settings.consumer() + " ends", error);
        }
        stop();
    }

    void warn(String problem) {
        log(Level.WARNING, problem);
    }

    void log(Level level, String problem) {
        Worker.LOG.log(level, "consumer " + settings.consumer() + ": " + problem);
    }

    boolean ownsCurrentThread() {
        return OWNER.get() == this;
    }

    private Thread newThread(Runnable work) {
        return newThread(work, "postbox-" + settings.consumer() + "-" + threadCount.incrementAndGet());
    }

    Thread newThread(Runnable work, String name) {
        Runnable owned = () -> {
            OWNER.set(this);
            work.run();
        };

        return Thread.ofPlatform().name(name).daemon().unstarted(owned);
    }

    @FunctionalInterface
    interface Task {
        void run() throws InterruptedException;
    }
}
