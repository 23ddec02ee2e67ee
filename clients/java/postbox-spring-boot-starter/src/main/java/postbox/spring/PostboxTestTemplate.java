package postbox.spring;

import java.sql.SQLException;
import java.util.List;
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

    PostboxTestTemplate(PostboxTemplate template, HandlerMethods methods) {
        this.template = template;
        this.methods = methods;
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
        return new TestRelay(methods.byConsumer().keySet().stream().map(this::worker).toArray(Worker.Builder[]::new));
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
            tester.handle(tx, handlers, event);
            return null;
        });
    }

    private Worker.Builder worker(String consumer) {
        SpringTransactions transactions = methods.transactions(consumer);
        return template.postbox.worker(transactions.dataSource(), consumer, methods.byConsumer().get(consumer))
            .transactions(new TestTransactions(transactions));
    }
}
