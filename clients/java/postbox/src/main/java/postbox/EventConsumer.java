package postbox;

import java.sql.SQLException;
import java.time.Duration;
import java.util.Objects;
import java.util.Optional;
import javax.sql.DataSource;

/**
 * Applies each event that has a handler once, in order per aggregate, on PostgreSQL, MySQL or MariaDB. It needs no
 * option. {@link Postbox#consumer} creates one.
 *
 * <pre>{@code
 * Handlers handlers = Handlers.create().on(OrderPlaced.class, (tx, order, message) -> bill(tx, order));
 * postbox.consumer(dataSource, "billing", handlers).run();
 * }</pre>
 *
 * <p>Each run first stores the consumer in the database, with the event types that have a handler. The consumer then
 * ignores other types, unless there is a fallback. A type stays listed until
 * {@code postbox consumers remove NAME --type TYPE} removes it. While no worker has a handler for a listed type, its
 * events wait, and step aside after five minutes. They return when a worker has a handler.
 *
 * <p>Each option changes this instance, and applies to the runs that begin afterwards.
 */
public final class EventConsumer {
    private static final int CONCURRENCY_DEFAULT_MAX = 8;
    /** The limit of the procedure {@code dispatch_leases}. */
    private static final int BATCH_MAX = 10_000;
    private static final int BATCH_DEFAULT_FOR_LISTS = 100;

    private final Postbox postbox;
    private final DataSource dataSource;
    private final String consumer;
    private final Handlers handlers;
    private Transactions transactions;
    private RetryPolicy retry = RetryPolicy.create();
    private String rate;
    private String order;
    private int concurrency = CONCURRENCY_DEFAULT_MAX;
    private boolean isConcurrencyFromPool = true;
    private int batch;
    private Duration pollInterval = Duration.ofMillis(500);
    private boolean listen = true;
    private boolean ownSession;
    private String name;
    private Duration timeout = Duration.ofSeconds(60);
    private Duration statementTimeout = Duration.ofSeconds(30);
    private Duration warnAfter = Duration.ofSeconds(60);
    /** With the worker's five seconds of cleanup, this fits into the 30 seconds that Kubernetes allows. */
    private Duration shutdownTimeout = Duration.ofSeconds(20);
    private boolean handlesSignals = true;

    EventConsumer(Postbox postbox, DataSource dataSource, String consumer, Handlers handlers) {
        this.postbox = postbox;
        this.dataSource = dataSource;
        this.consumer = Objects.requireNonNull(consumer);
        this.handlers = Objects.requireNonNull(handlers);
        transactions = Transactions.of(dataSource);
        batch = handlers.takesList() ? BATCH_DEFAULT_FOR_LISTS : 1;
    }

    /**
     * Replaces those parts of the retry policy that the argument sets. The other parts are what a configuration file or
     * SQL has set, or else the database's defaults: 300 attempts, which take about a day.
     */
    public EventConsumer retry(RetryPolicy policy) {
        retry = retry.overriddenBy(Objects.requireNonNull(policy));
        return this;
    }

    /**
     * Sets the most events per second, minute or hour that all workers of the consumer start together, such as
     * {@code "14/s"}, {@code "3000/m"} or {@code "500/h"}. A retry counts like any other call. The database validates
     * the value when the worker starts.
     */
    public EventConsumer rate(String limit) {
        rate = Objects.requireNonNull(limit);
        return this;
    }

    /**
     * Sets whether events wait for each other. The default, {@code "arrival"}, applies each aggregate's events in
     * order. With {@code "none"}, no event waits for another one, not even for a failed or dead event. Use it for mail,
     * and for other handlers whose events are independent. The database validates the value when the worker starts.
     */
    public EventConsumer order(String mode) {
        order = Objects.requireNonNull(mode);
        return this;
    }

    /**
     * Sets how many handlers run at once. The default is 8, or fewer if the pool is small: the consumers with this
     * default divide the pool evenly, and leave a fifth of it to the application. In any case, the workers of one pool
     * leave one connection free.
     */
    public EventConsumer concurrency(int threads) {
        require(threads >= 1, "concurrency is " + threads + ", but must be at least 1");
        concurrency = threads;
        isConcurrencyFromPool = false;
        return this;
    }

    /**
     * Sets how many events share a transaction, up to 10,000. The default is 1. A batch is much faster, but its
     * slowest event delays the others. If it fails, its events run alone, and none has used an attempt.
     *
     * <p>For a {@link BatchHandler}, this is the longest list, and the default is 100.
     */
    public EventConsumer batch(int events) {
        require(events >= 1 && events <= BATCH_MAX, "batch is " + events + ", but must be 1 to " + BATCH_MAX);
        batch = events;
        return this;
    }

    /** Sets the longest time between two looks at an empty queue, at least 10 ms. The default is 500 ms. */
    public EventConsumer pollInterval(Duration interval) {
        require(interval.compareTo(WorkerState.PAUSE_MIN) >= 0, "the poll interval " + interval + " is below 10 ms");
        pollInterval = interval;
        return this;
    }

    /**
     * Sets whether an idle worker holds a connection to wait for PostgreSQL's notification of new events. The default
     * is true. Behind a pooler, the worker only polls, unless {@link #ownSession} is set.
     */
    public EventConsumer listen(boolean listens) {
        listen = listens;
        return this;
    }

    /**
     * States that every connection has a server session of its own, so that the worker also listens behind a pooler in
     * session mode. Never set it for a pooler in transaction mode. The default is false.
     */
    public EventConsumer ownSession(boolean hasOwnSession) {
        ownSession = hasOwnSession;
        return this;
    }

    /** Sets the name under which operators see the worker. The default is {@code HOST:PID}. */
    public EventConsumer name(String label) {
        name = Objects.requireNonNull(label);
        return this;
    }

    /**
     * Limits the time of one transaction's handlers. The worker then interrupts their thread, closes their connection
     * and counts an attempt, whether or not they return. The default is 60 seconds. {@link Duration#ZERO} means no
     * limit, as it does in JDBC.
     */
    public EventConsumer timeout(Duration limit) {
        timeout = notNegative("timeout", limit);
        return this;
    }

    /** Limits each of the worker's own statements, and its wait for a connection. The default is 30 seconds. */
    public EventConsumer statementTimeout(Duration limit) {
        statementTimeout = positive("statementTimeout", limit);
        return this;
    }

    /** Sets when the worker logs that a handler is still running. The default is 60 seconds. */
    public EventConsumer warnAfter(Duration time) {
        warnAfter = positive("warnAfter", time);
        return this;
    }

    /**
     * Sets how long a shutdown waits before it cancels the running handlers, which uses no attempt. The worker ends at
     * most five seconds later. The default is 20 seconds. With zero, a shutdown cancels the handlers at once.
     */
    public EventConsumer shutdownTimeout(Duration limit) {
        shutdownTimeout = notNegative("shutdownTimeout", limit);
        return this;
    }

    /** Lets a framework manage the handlers' transactions, which must be in the consumer's database. */
    public EventConsumer transactions(Transactions managed) {
        transactions = Objects.requireNonNull(managed);
        return this;
    }

    /**
     * Sets whether a signal or the JVM's shutdown stops the consumer. The default is true. Turn it off if a framework
     * closes the result of {@link #start}, as the Spring Boot starter does.
     */
    public EventConsumer handleSignals(boolean handles) {
        handlesSignals = handles;
        return this;
    }

    /**
     * Applies events until SIGTERM, SIGINT or the JVM's shutdown, and lets the running handlers finish. While the queue
     * is missing or older than this library, the consumer logs that, and waits for {@code postbox migrate}.
     *
     * <p>The signal then ends the JVM as usual, with one exception. If the main thread and all other non-daemon threads
     * only wait in this method, the program first gets five seconds to finish {@code main} and exit with 0.
     *
     * @throws SQLException if a privilege is missing, if the declaration is invalid, or if the queue disappears while
     *     the consumer runs, but not for an outage
     * @throws InterruptedException after a graceful shutdown, if the calling thread was interrupted
     */
    public void run() throws SQLException, InterruptedException {
        Worker worker = launch(Mode.RUN);
        if (handlesSignals) {
            ConsumerShutdown.awaitEndOrSignal(worker);
        } else {
            worker.awaitEnd();
        }
    }

    /**
     * Starts the consumer in the background, and returns its worker after the first attempt to read the queue. Closing
     * that worker stops the consumer, and so does the JVM's shutdown.
     *
     * @throws SQLException as {@link #run} does
     */
    public Worker start() throws SQLException {
        Worker worker = launch(Mode.START);
        worker.awaitStart();
        return worker;
    }

    /**
     * Applies events until none is due, for tests and cron jobs. It first waits for the relay to deliver the events
     * that were committed before this call. It does not wait for later retries.
     *
     * @return the reason if a handler has paused the consumer, and otherwise nothing
     * @throws ObstacleException if committed events cannot reach the consumer, for example because no relay runs
     * @throws NotInstalledException if the queue is missing or older than this library
     * @throws SQLException as {@link #run} does, and after an outage as long as the statement timeout
     * @throws InterruptedException after a graceful shutdown, if the calling thread was interrupted
     */
    public Optional<String> runUntilEmpty() throws SQLException, InterruptedException {
        Worker worker = launch(Mode.UNTIL_EMPTY);
        worker.awaitEnd();
        return worker.pauseReason();
    }

    WorkerSettings settings(boolean endsWhenEmpty) {
        require(batch == 1 || !handlers.forbidsBatch(),
            "batch is " + batch + ", but " + consumer + " has a handler without a transaction; hint: set it to 1");

        boolean listens = listen && OptionalClasses.PGJDBC && !endsWhenEmpty;
        boolean sharesPool = isConcurrencyFromPool && handlers.hasAnyWithTransaction();
        return new WorkerSettings(
            postbox, dataSource, transactions, consumer, handlers, name, concurrency, sharesPool, batch, pollInterval,
            listens, ownSession, timeout, statementTimeout, warnAfter, shutdownTimeout, endsWhenEmpty, retry, rate,
            order);
    }

    private Worker launch(Mode mode) {
        // In the other modes the caller's thread waits. If that is a daemon thread, the JVM must be able to end.
        Worker worker = new Worker(settings(mode == Mode.UNTIL_EMPTY), mode == Mode.START);
        worker.supervisor.start();

        if (handlesSignals) {
            ConsumerShutdown.register(worker);
        }
        return worker;
    }

    private static Duration positive(String setting, Duration time) {
        require(time.compareTo(Duration.ZERO) > 0, setting + " is " + time + ", but must be positive");
        return time;
    }

    private static Duration notNegative(String setting, Duration time) {
        require(!time.isNegative(), setting + " is " + time + ", but must not be negative");
        return time;
    }

    private static void require(boolean condition, String problem) {
        if (!condition) {
            throw new IllegalArgumentException(problem);
        }
    }

    private enum Mode { RUN, START, UNTIL_EMPTY }
}
