package postbox.spring;

import java.sql.SQLException;
import java.util.List;
import javax.sql.DataSource;
import postbox.Handlers;
import postbox.Message;
import postbox.PostboxTester;
import postbox.TestRelay;
import postbox.Worker;

/** The methods of {@link PostboxTester}, for {@code @Transactional} tests. The starter provides it as a bean. */
public final class PostboxTestTemplate {
    private final PostboxTemplate template;
    private final PostboxTester tester;
    private final HandlerMethods methods;
    private final PostboxWorkers workers;

    PostboxTestTemplate(PostboxTemplate template, HandlerMethods methods, PostboxWorkers workers) {
        this.template = template;
        this.methods = methods;
        this.workers = workers;
        tester = new PostboxTester(template.postbox);
    }

    /** Returns the events that the current transaction has published. See {@link PostboxTester#published}. */
    public List<Message> published() {
        return template.call(tester::published);
    }

    /**
     * Returns a relay for all {@link PostboxHandler} methods, and for the events that are published from now on. It
     * works inside the test's transaction if there is one, and otherwise commits.
     */
    public TestRelay relay() throws SQLException {
        return new TestRelay(workers.consumers().stream().map(this::recipient).toArray(TestRelay.Recipient[]::new));
    }

    /** Runs the consumer's {@link PostboxHandler} in the current transaction. See {@link PostboxTester#handle}. */
    public void handle(String consumer, Object event) throws Exception {
        SpringTransactions transactions = methods.transactions(consumer);
        Handlers handlers = methods.byConsumer().getOrDefault(consumer, Handlers.create()).use((tx, message, next) -> {
            try (HandlerScope scope = HandlerScope.open(transactions, tx)) {
                next.run();
                transactions.flush(scope);
            }
        });

        transactions.join(tx -> {
            if (methods.isEventConsumer(consumer)) {
                tester.handle(tx, template.postbox.consumer(transactions.dataSource(), consumer, handlers), event);
            } else {
                tester.handle(tx, handlers, event);
            }
            return null;
        });
    }

    private TestRelay.Recipient recipient(String consumer) {
        SpringTransactions real = methods.transactions(consumer);
        DataSource pool = real.dataSource();
        Handlers handlers = methods.byConsumer().get(consumer);
        TestTransactions transactions = new TestTransactions(real);

        if (methods.isEventConsumer(consumer)) {
            return template.postbox.consumer(pool, consumer, handlers).transactions(transactions);
        }

        Worker.Builder worker = template.postbox.worker(pool, consumer, handlers).transactions(transactions);
        return workers.workersDeclare() ? worker.declare() : worker;
    }
}
