package postbox;

import java.sql.SQLException;
import java.time.Duration;
import java.util.Objects;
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
 * <p>A consumer is a {@link Worker} that always {@linkplain Worker.Builder#declare() declares} itself, and so ignores
 * the event types without a handler. It is always {@linkplain Postbox#withStrict strict}. Each option changes this
 * instance, and applies to the runs that begin afterwards.
 */
public final class EventConsumer implements TestRelay.Recipient {
    private static final int CONCURRENCY_MAX = 8;
    private static final Duration TIMEOUT = Duration.ofSeconds(60);
    /** With the worker's five seconds of cleanup, this fits into the 30 seconds that Kubernetes allows. */
    private static final Duration SHUTDOWN_TIMEOUT = Duration.ofSeconds(20);
    /** With the default backoff of 1 second, which doubles up to 5 minutes, these attempts take about a day. */
    private static final RetryPolicy RETRY = RetryPolicy.create().withAttemptsMax(300);

    final Worker.Builder builder;
    private boolean handlesSignals = true;

    EventConsumer(Postbox postbox, DataSource dataSource, String name, Handlers handlers) {
        builder = postbox.withStrict(true).worker(dataSource, name, handlers)
            .declare(RETRY)
            .concurrencyFromPool(CONCURRENCY_MAX)
            .timeout(TIMEOUT)
            .shutdownTimeout(SHUTDOWN_TIMEOUT);
    }

    /** Replaces those parts of the retry policy that the argument sets. The default is 300 attempts, about a day. */
    public EventConsumer retry(RetryPolicy policy) {
        builder.declare(builder.retry().overriddenBy(Objects.requireNonNull(policy)));
        return this;
    }

    /**
     * Sets how many handlers run at once. The default is 8, or fewer if the pool is small: the consumers with this
     * default divide the pool evenly, and leave a fifth of it to the application.
     */
    public EventConsumer concurrency(int threads) {
        builder.concurrency(threads);
        return this;
    }

    /** Limits the time of one transaction's handlers. The default is 60 seconds. See {@link Worker.Builder#timeout}. */
    public EventConsumer timeout(Duration limit) {
        builder.timeout(limit);
        return this;
    }

    /** Limits a shutdown's wait for handlers. The default is 20 seconds. See {@link Worker.Builder#shutdownTimeout}. */
    public EventConsumer shutdownTimeout(Duration limit) {
        builder.shutdownTimeout(limit);
        return this;
    }

    /** See {@link Worker.Builder#batch}. */
    public EventConsumer batch(int events) {
        builder.batch(events);
        return this;
    }

    /** See {@link Worker.Builder#pollInterval}. */
    public EventConsumer pollInterval(Duration interval) {
        builder.pollInterval(interval);
        return this;
    }

    /** See {@link Worker.Builder#listen}. */
    public EventConsumer listen(boolean listens) {
        builder.listen(listens);
        return this;
    }

    /** See {@link Worker.Builder#ownSession}. */
    public EventConsumer ownSession(boolean hasOwnSession) {
        builder.ownSession(hasOwnSession);
        return this;
    }

    /** See {@link Worker.Builder#name}. */
    public EventConsumer name(String label) {
        builder.name(label);
        return this;
    }

    /** See {@link Worker.Builder#statementTimeout}. */
    public EventConsumer statementTimeout(Duration limit) {
        builder.statementTimeout(limit);
        return this;
    }

    /** See {@link Worker.Builder#warnAfter}. */
    public EventConsumer warnAfter(Duration time) {
        builder.warnAfter(time);
        return this;
    }

    /** See {@link Worker.Builder#transactions}. */
    public EventConsumer transactions(Transactions managed) {
        builder.transactions(managed);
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
     * Applies events until SIGTERM, SIGINT or the JVM's shutdown, and lets the running handlers finish.
     *
     * <p>The signal then ends the JVM as usual, with one exception. If the main thread and all other non-daemon threads
     * only wait in this method, the program first gets five seconds to finish {@code main} and exit with 0.
     *
     * @throws SQLException if the queue or a privilege is missing, or if the declaration is invalid, but not for an
     *     outage
     * @throws InterruptedException after a graceful shutdown, if the calling thread was interrupted
     */
    public void run() throws SQLException, InterruptedException {
        Worker worker = launch(false);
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
        Worker worker = launch(false);
        worker.awaitStart();
        return worker;
    }

    /** Applies events until none is due, for tests and cron jobs. See {@link Worker.Builder#runUntilEmpty}. */
    public void runUntilEmpty() throws SQLException, InterruptedException {
        launch(true).awaitEnd();
    }

    private Worker launch(boolean endsWhenEmpty) {
        Worker worker = builder.launch(endsWhenEmpty);
        if (handlesSignals) {
            ConsumerShutdown.register(worker);
        }
        return worker;
    }
}
