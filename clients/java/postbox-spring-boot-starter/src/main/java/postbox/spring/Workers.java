package postbox.spring;

import java.sql.SQLException;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import org.springframework.boot.availability.AvailabilityChangeEvent;
import org.springframework.boot.availability.LivenessState;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.context.ApplicationContext;
import org.springframework.context.SmartLifecycle;
import postbox.Postbox;
import postbox.Worker;

/** Runs a worker for each consumer while the application runs. Stopping waits for the running handlers. */
final class Workers implements SmartLifecycle {
    private final Postbox postbox;
    private final SpringTransactions transactions;
    private final HandlerMethods methods;
    private final ApplicationContext context;
    private final List<Worker> workers = new CopyOnWriteArrayList<>();

    Workers(Postbox postbox, SpringTransactions transactions, HandlerMethods methods, ApplicationContext context) {
        this.postbox = postbox;
        this.transactions = transactions;
        this.methods = methods;
        this.context = context;
    }

    @Override
    public void start() {
        try {
            methods.byConsumer().forEach((consumer, handlers) ->
                start(consumer, postbox.worker(transactions.dataSource(), consumer, handlers)));
        } catch (RuntimeException error) {
            stop();
            throw error;
        }
    }

    private void start(String consumer, Worker.Builder builder) {
        Binder settings = Binder.get(context.getEnvironment());
        settings.bind("postbox.worker.concurrency", Integer.class).ifBound(builder::concurrency);
        settings.bind("postbox.worker.batch", Integer.class).ifBound(builder::batch);
        settings.bind("postbox.worker.poll-interval", Duration.class).ifBound(builder::pollInterval);
        settings.bind("postbox.worker.listen", Boolean.class).ifBound(builder::listen);
        try {
            Worker worker = builder.transactions(transactions.withoutTimeout()).start();
            workers.add(worker);
            worker.ended().exceptionally(error -> {
                AvailabilityChangeEvent.publish(context, error, LivenessState.BROKEN);
                return null;
            });
        } catch (SQLException error) {
            throw new IllegalStateException("cannot start consumer " + consumer + ": " + error.getMessage(), error);
        }
    }

    @Override
    public void stop() {
        workers.forEach(Worker::close);
        workers.clear();
    }

    @Override
    public boolean isRunning() {
        return !workers.isEmpty();
    }
}
