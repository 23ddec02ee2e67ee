package conformance;

import jakarta.servlet.ServletException;
import jakarta.servlet.http.HttpServlet;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.net.InetAddress;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.UUID;
import javax.sql.DataSource;
import org.springframework.boot.tomcat.servlet.TomcatServletWebServerFactory;
import org.springframework.boot.web.server.WebServer;
import postbox.BatchTypes;
import postbox.Event;
import postbox.EventConsumer;
import postbox.Handlers;
import postbox.IdempotencyFilter;
import postbox.InOrder;
import postbox.Message;
import postbox.Middleware;
import postbox.Postbox;
import postbox.PostboxTester;
import postbox.Transactions;

/** Plain JDBC and a plain servlet. Spring's factory only starts Tomcat. */
record JdbcAdapter(Postbox postbox, DataSource pool) implements Adapter {
    @Override
    public Object transaction(Body body) throws Exception {
        return Transactions.of(pool).run(tx -> body.run(session(tx)));
    }

    @Override
    public void publishOutside(String with, Event event) throws SQLException {
        try (Connection connection = pool.getConnection()) {
            postbox.publish(connection, event);
        }
    }

    @Override
    public Optional<String> work(WorkRequest request) throws SQLException, InterruptedException {
        BatchTypes<Object> listed = BatchTypes.of(OrderPlaced.class).and("script", 1);
        Handlers handlers = switch (request.kind()) {
            case SINGLE -> handlers();
            case LIST -> Handlers.create().onBatch(listed, (tx, events) -> Shop.handleList(session(tx), events));
            case LIST_WITHOUT_TRANSACTION ->
                Handlers.create().onBatchWithoutTransaction(listed, events -> Shop.handleList(null, events));
        };
        if (request.hasCalls()) {
            handlers = handlers.onWithoutTransaction("call", 1, Script::call);
        }
        for (Middleware middleware : request.middleware()) {
            handlers = handlers.use(middleware);
        }

        EventConsumer consumer = postbox.consumer(pool, request.consumer(), handlers)
            .concurrency(request.concurrency()).ownSession(request.hasOwnSession());
        request.batch().ifPresent(consumer::batch);
        request.rate().ifPresent(consumer::rate);
        request.order().ifPresent(consumer::order);
        request.deadline("timeout").ifPresent(consumer::timeout);
        request.deadline("statement_timeout").ifPresent(consumer::statementTimeout);
        request.deadline("warn_after").ifPresent(consumer::warnAfter);
        request.deadline("shutdown_timeout").ifPresent(consumer::shutdownTimeout);

        if (request.endsWhenEmpty()) {
            return consumer.runUntilEmpty();
        }

        consumer.start().ended().exceptionally(Driver::die);
        return Optional.empty();
    }

    @Override
    public int serve(Duration patience, boolean hasTenant) {
        var factory = new TomcatServletWebServerFactory(0);
        factory.setAddress(InetAddress.getLoopbackAddress());
        WebServer server = factory.getWebServer(context -> {
            context.addServlet("orders", new Orders(this)).addMapping("/orders");
            context.addFilter("once", Shop.filter(postbox, Transactions.of(pool), patience, hasTenant))
                .addMappingForUrlPatterns(null, true, "/orders");
        });
        server.start();
        return server.getPort();
    }

    private Session session(Connection tx) {
        return new JdbcSession(this, postbox, tx);
    }

    private Handlers handlers() {
        return Handlers.create()
            .on(OrderPlaced.class, (tx, order, meta) -> Shop.handleTyped(session(tx), order, meta))
            .on("script", 1, (tx, message) -> new Script(session(tx)).handle(message))
            .on("raw", 1, (tx, message) -> Shop.handleRaw(session(tx), message));
    }

    @SuppressWarnings("serial")
    private static final class Orders extends HttpServlet {
        private final JdbcAdapter adapter;

        Orders(JdbcAdapter adapter) {
            this.adapter = adapter;
        }

        @Override
        protected void doPost(HttpServletRequest request, HttpServletResponse response)
                throws IOException, ServletException {
            try {
                Session session = adapter.session(IdempotencyFilter.transaction(request));
                Object body = Shop.place(session, Wire.JSON.readTree(request.getInputStream()), response);
                response.setContentType("application/json;charset=UTF-8");
                response.getWriter().write(Wire.JSON.writeValueAsString(body));
                response.flushBuffer();
            } catch (SQLException error) {
                throw new ServletException(error);
            }
        }
    }

    private record JdbcSession(JdbcAdapter adapter, Postbox postbox, Connection tx) implements Session {
        @Override
        public void sql(String sql) throws SQLException {
            try (Statement statement = tx.createStatement()) {
                statement.execute(sql);
            }
        }

        @Override
        public Connection connection() {
            return tx;
        }

        @Override
        public void serializable(String sql) throws SQLException {
            tx.setTransactionIsolation(Connection.TRANSACTION_SERIALIZABLE);
            sql(sql);
        }

        @Override
        public void elsewhere(Work work) throws SQLException {
            postbox.outsideTransaction(() -> Transactions.of(adapter.pool()).run(separate -> {
                work.run(adapter.session(separate));
                return null;
            }));
        }

        @Override
        public void insertEffect(String eventId, String detail) throws SQLException {
            try (var insert = tx.prepareStatement("INSERT INTO effect (event_id, detail) VALUES (?, ?)")) {
                insert.setString(1, eventId);
                insert.setString(2, detail);
                insert.executeUpdate();
            }
        }

        @Override
        public UUID publish(Object event) throws SQLException {
            return postbox.publish(tx, event);
        }

        @Override
        public List<UUID> publishAll(List<?> events) throws SQLException {
            return postbox.publishAll(tx, events);
        }

        @Override
        public long nextSeq(String type, String id) throws SQLException {
            return postbox.nextSeq(tx, type, id);
        }

        @Override
        public boolean once(String consumer, String eventId) throws SQLException {
            return postbox.once(tx, consumer, eventId);
        }

        @Override
        public InOrder inOrder(String consumer, String type, String id, long seq, String eventId) throws SQLException {
            return postbox.acceptInOrder(tx, consumer, type, id, seq, eventId);
        }

        @Override
        public boolean newer(String consumer, String type, String id, long seq) throws SQLException {
            return postbox.acceptNewer(tx, consumer, type, id, seq);
        }

        @Override
        public void audit(String entity, String id, String action, Object data) throws SQLException {
            postbox.audit(tx, entity, id, action, data);
        }

        @Override
        public List<Message> published() throws SQLException {
            return new PostboxTester(postbox).published(tx);
        }

        @Override
        public void handle(Object event) throws Exception {
            EventConsumer consumer = postbox.consumer(adapter.pool(), "billing", adapter.handlers());
            new PostboxTester(postbox).handle(tx, consumer, event);
        }
    }
}
