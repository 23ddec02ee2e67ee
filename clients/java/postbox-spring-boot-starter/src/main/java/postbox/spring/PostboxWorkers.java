package postbox.spring;

import java.sql.SQLException;
import java.time.Duration;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.core.env.Environment;
import org.springframework.util.Assert;
import postbox.EventConsumer;
import postbox.Handlers;
import postbox.Postbox;
import postbox.RetryPolicy;
import postbox.Worker;

/** Runs the {@link PostboxHandler} methods on demand, for tests and cron jobs. The starter provides it as a bean. */
public final class PostboxWorkers {
    private final Postbox postbox;
    private final HandlerMethods methods;
    private final Environment environment;

    PostboxWorkers(Postbox postbox, HandlerMethods methods, Environment environment) {
        this.postbox = postbox;
        this.methods = methods;
        this.environment = environment;
    }

    /**
     * Applies the consumer's events until none is due. Set {@code postbox.worker.enabled=false}, so that no other
     * worker takes them. See {@link Worker.Builder#runUntilEmpty}.
     *
     * @throws IllegalArgumentException if no handler names the consumer
     */
    public void runUntilEmpty(String consumer) throws SQLException, InterruptedException {
        if (methods.isEventConsumer(consumer)) {
            eventConsumer(consumer).runUntilEmpty();
        } else {
            builder(consumer).runUntilEmpty();
        }
    }

    Worker start(String consumer) throws SQLException {
        return methods.isEventConsumer(consumer) ? eventConsumer(consumer).start() : builder(consumer).start();
    }

    Set<String> consumers() {
        return methods.byConsumer().keySet();
    }

    /** Whether the plain workers declare their consumers. */
    boolean workersDeclare() {
        return Binder.get(environment).bind("postbox.worker.declare", Boolean.class).orElse(false);
    }

    private EventConsumer eventConsumer(String name) {
        SpringTransactions transactions = methods.transactions(name);
        EventConsumer consumer = postbox.consumer(transactions.dataSource(), name, methods.byConsumer().get(name));

        Binder settings = Binder.get(environment);
        settings.bind("postbox.worker.concurrency", Integer.class).ifBound(consumer::concurrency);
        settings.bind("postbox.worker.batch", Integer.class).ifBound(consumer::batch);
        settings.bind("postbox.worker.poll-interval", Duration.class).ifBound(consumer::pollInterval);
        settings.bind("postbox.worker.listen", Boolean.class).ifBound(consumer::listen);
        settings.bind("postbox.worker.own-session", Boolean.class).ifBound(consumer::ownSession);
        settings.bind("postbox.worker.name", String.class).ifBound(consumer::name);
        settings.bind("postbox.worker.timeout", Duration.class).ifBound(consumer::timeout);
        settings.bind("postbox.worker.statement-timeout", Duration.class).ifBound(consumer::statementTimeout);
        settings.bind("postbox.worker.warn-after", Duration.class).ifBound(consumer::warnAfter);
        settings.bind("postbox.worker.shutdown-timeout", Duration.class).ifBound(consumer::shutdownTimeout);
        retryPolicy(settings, name).ifPresent(consumer::retry);

        // Spring's own shutdown hook stops the consumer, in the order of its lifecycle phases.
        return consumer.transactions(transactions).handleSignals(false);
    }

    private Worker.Builder builder(String consumer) {
        Handlers handlers = methods.byConsumer().get(consumer);
        Assert.notNull(handlers, "no @PostboxHandler names the consumer " + consumer);

        SpringTransactions transactions = methods.transactions(consumer);
        Worker.Builder builder = postbox.worker(transactions.dataSource(), consumer, handlers);

        Binder settings = Binder.get(environment);
        settings.bind("postbox.worker.concurrency", Integer.class).ifBound(builder::concurrency);
        settings.bind("postbox.worker.batch", Integer.class).ifBound(builder::batch);
        settings.bind("postbox.worker.poll-interval", Duration.class).ifBound(builder::pollInterval);
        settings.bind("postbox.worker.listen", Boolean.class).ifBound(builder::listen);
        settings.bind("postbox.worker.own-session", Boolean.class).ifBound(builder::ownSession);
        settings.bind("postbox.worker.name", String.class).ifBound(builder::name);
        settings.bind("postbox.worker.timeout", Duration.class).ifBound(builder::timeout);
        settings.bind("postbox.worker.statement-timeout", Duration.class).ifBound(builder::statementTimeout);
        settings.bind("postbox.worker.warn-after", Duration.class).ifBound(builder::warnAfter);
        settings.bind("postbox.worker.shutdown-timeout", Duration.class).ifBound(builder::shutdownTimeout);

        retryPolicy(settings, consumer).ifPresent(builder::declare);
        if (workersDeclare()) {
            builder.declare();
        }
        return builder.transactions(transactions);
    }

    /** Checks the policies of all consumers, so that a misspelled name fails the start. */
    private Optional<RetryPolicy> retryPolicy(Binder settings, String consumer) {
        Map<String, RetryProperties> retries = RetryProperties.byConsumer(settings);

        for (String name : retries.keySet()) {
            String property = RetryProperties.PREFIX + "." + name;
            Assert.state(consumers().contains(name),
                property + " names a consumer without a @PostboxHandler; hint: use one of " + consumers());
            Assert.state(methods.isEventConsumer(name) || workersDeclare(), property
                + " needs a declared consumer; hint: use @PostboxConsumer, or set `postbox.worker.declare=true`");
        }

        return Optional.ofNullable(retries.get(consumer)).map(RetryProperties::toPolicy);
    }
}
