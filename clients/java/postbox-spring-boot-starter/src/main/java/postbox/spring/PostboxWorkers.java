package postbox.spring;

import java.sql.SQLException;
import java.time.Duration;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import org.springframework.boot.context.properties.bind.Bindable;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.core.env.Environment;
import org.springframework.util.Assert;
import postbox.EventConsumer;
import postbox.Postbox;
import postbox.RetryPolicy;
import postbox.Worker;

/** Runs the {@link PostboxHandler} methods on demand, for tests and cron jobs. The starter provides it as a bean. */
public final class PostboxWorkers {
    private static final String RATE_PREFIX = "postbox.worker.rate";
    private static final String ORDER_PREFIX = "postbox.worker.order";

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
     * worker takes them. See {@link EventConsumer#runUntilEmpty}.
     *
     * @return the reason if a handler has paused the consumer, and otherwise nothing
     * @throws IllegalArgumentException if no handler names the consumer
     */
    public Optional<String> runUntilEmpty(String consumer) throws SQLException, InterruptedException {
        return eventConsumer(consumer).runUntilEmpty();
    }

    Worker start(String consumer) throws SQLException {
        return eventConsumer(consumer).start();
    }

    Set<String> consumers() {
        return methods.consumers();
    }

    private EventConsumer eventConsumer(String name) {
        SpringTransactions transactions = methods.transactions(name);
        EventConsumer consumer = postbox.consumer(transactions.dataSource(), name, methods.handlers(name));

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
        property(settings, RATE_PREFIX, name).ifPresent(consumer::rate);
        property(settings, ORDER_PREFIX, name).or(() -> methods.order(name)).ifPresent(consumer::order);

        // Spring's own shutdown hook stops the consumer, in the order of its lifecycle phases.
        return consumer.transactions(transactions).handleSignals(false);
    }

    private Optional<RetryPolicy> retryPolicy(Binder settings, String consumer) {
        Map<String, RetryProperties> retries = RetryProperties.byConsumer(settings);
        requireHandlers(RetryProperties.PREFIX, retries.keySet());
        return Optional.ofNullable(retries.get(consumer)).map(RetryProperties::toPolicy);
    }

    /** Returns the value of the property {@code PREFIX.CONSUMER}. */
    private Optional<String> property(Binder settings, String prefix, String consumer) {
        Map<String, String> values = settings.bind(prefix, Bindable.mapOf(String.class, String.class)).orElse(Map.of());
        requireHandlers(prefix, values.keySet());
        return Optional.ofNullable(values.get(consumer));
    }

    /** Checks the names of all consumers under a prefix, so that a misspelled name fails the start. */
    private void requireHandlers(String prefix, Set<String> names) {
        for (String name : names) {
            Assert.state(consumers().contains(name),
                prefix + "." + name + " names a consumer without a @PostboxHandler; hint: use one of " + consumers());
        }
    }
}
