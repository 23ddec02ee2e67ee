package postbox.spring;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.core.env.Environment;
import postbox.EventConsumer;
import postbox.Message;
import postbox.PostboxTester;
import postbox.TestRelay;
import postbox.Transactions;

/** The methods of {@link PostboxTester}, for {@code @Transactional} tests. The starter provides it as a bean. */
public final class PostboxTestTemplate {
    private final PostboxTemplate template;
    private final PostboxTester tester;
    private final HandlerMethods methods;
    private final Environment environment;

    PostboxTestTemplate(PostboxTemplate template, HandlerMethods methods, Environment environment) {
        this.template = template;
        this.methods = methods;
        this.environment = environment;
        tester = new PostboxTester(template.postbox);
    }

    /** Returns the events that the current transaction has published. See {@link PostboxTester#published}. */
    public List<Message> published() {
        return template.call(tester::published);
    }

    /**
     * Returns a relay for all handler methods, and for the events that are published from now on. It works
     * inside the test's transaction if there is one, and otherwise commits.
     */
    public TestRelay relay() throws SQLException {
        return new TestRelay(methods.consumers().stream().map(this::forRelay).toArray(EventConsumer[]::new));
    }

    /**
     * Runs the consumer's handler in the current transaction. See {@link PostboxTester#handle}.
     *
     * @throws IllegalArgumentException if no handler names the consumer
     */
    public void handle(String consumer, Object event) throws Exception {
        SpringTransactions real = methods.transactions(consumer);
        Transactions joined = new Joined(real);
        EventConsumer target = template.postbox.consumer(real.dataSource(), consumer, methods.handlers(consumer))
            .transactions(joined);

        joined.run(tx -> {
            tester.handle(tx, target, event);
            return null;
        });
    }

    private EventConsumer forRelay(String consumer) {
        SpringTransactions real = methods.transactions(consumer);
        EventConsumer target = template.postbox.consumer(real.dataSource(), consumer, methods.handlers(consumer))
            .transactions(new TestTransactions(real));

        if (methods.takesList(consumer)) {
            Binder.get(environment).bind("postbox.worker.batch", Integer.class).ifBound(target::batch);
        }
        return target;
    }

    /** Runs a handler in the test's transaction, which does not commit, and so runs no commit callback. */
    private record Joined(SpringTransactions real) implements Transactions {
        @Override
        public <T, E extends Exception> T run(Work<T, E> work) throws SQLException, E {
            return real.join(work);
        }

        @Override
        public <T, E extends Exception> T runHandler(Connection tx, Work<T, E> handler) throws SQLException, E {
            try (HandlerScope scope = HandlerScope.open(real, tx)) {
                T result = handler.run(tx);
                real.flush(scope);
                return result;
            }
        }
    }
}
