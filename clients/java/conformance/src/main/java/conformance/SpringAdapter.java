package conformance;

import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.UUID;
import javax.sql.DataSource;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.autoconfigure.AutoConfigurationPackage;
import org.springframework.boot.autoconfigure.ImportAutoConfiguration;
import org.springframework.boot.availability.AvailabilityChangeEvent;
import org.springframework.boot.availability.LivenessState;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.boot.hibernate.autoconfigure.HibernateJpaAutoConfiguration;
import org.springframework.boot.http.converter.autoconfigure.HttpMessageConvertersAutoConfiguration;
import org.springframework.boot.jdbc.autoconfigure.DataSourceTransactionManagerAutoConfiguration;
import org.springframework.boot.tomcat.autoconfigure.servlet.TomcatServletWebServerAutoConfiguration;
import org.springframework.boot.transaction.autoconfigure.TransactionAutoConfiguration;
import org.springframework.boot.transaction.autoconfigure.TransactionManagerCustomizationAutoConfiguration;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.boot.webmvc.autoconfigure.DispatcherServletAutoConfiguration;
import org.springframework.boot.webmvc.autoconfigure.WebMvcAutoConfiguration;
import org.springframework.context.ApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.event.EventListener;
import org.springframework.core.env.Environment;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DataSourceUtils;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.annotation.Isolation;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.DefaultTransactionDefinition;
import org.springframework.transaction.support.TransactionTemplate;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RestController;
import postbox.Event;
import postbox.IdempotencyFilter;
import postbox.InOrder;
import postbox.Message;
import postbox.Postbox;
import postbox.Received;
import postbox.Transactions;
import postbox.spring.PostboxAutoConfiguration;
import postbox.spring.PostboxBatchHandler;
import postbox.spring.PostboxHandler;
import postbox.spring.PostboxTemplate;
import postbox.spring.PostboxTestTemplate;
import postbox.spring.PostboxWorkers;

/**
 * The starter. Its settings are fixed when an application starts, so the worker and each server are applications of
 * their own. They list their auto-configurations, to start quickly.
 */
final class SpringAdapter implements Adapter {
    private final DataSource pool;
    private final Class<?> persistence;
    private final Map<String, Object> settings = new HashMap<>();
    private SpringSession session;

    SpringAdapter(DataSource pool, boolean usesJpa, String schema) {
        this.pool = pool;
        persistence = usesJpa ? Jpa.class : Jdbc.class;
        if (schema != null) {
            settings.put("postbox.schema", schema);
        }
        settings.put("consumer", "billing");
        settings.putAll(Map.of("postbox.worker.enabled", false, "spring.main.banner-mode", "off"));

        // Hibernate would ask for SQL's keywords at startup. That query contains "dispatch", a cue of the test proxy.
        settings.put("spring.jpa.properties.hibernate.boot.allow_jdbc_metadata_access", "false");
        settings.put("spring.jpa.database-platform", "org.hibernate.dialect.PostgreSQLDialect");
    }

    @Override
    public Object transaction(Body body) throws Exception {
        return session().transaction(body);
    }

    @Override
    public void publishOutside(String with, Event event) {
        if (with.equals("pool")) {
            session().publish(event);
        } else {
            session().publishOnBoundConnection(event);
        }
    }

    @Override
    public Optional<String> work(WorkRequest request) throws SQLException, InterruptedException {
        Class<?> handlers = switch (request.kind()) {
            case SINGLE -> Singles.class;
            case LIST -> Lists.class;
            case LIST_WITHOUT_TRANSACTION -> ListsWithoutTransaction.class;
        };

        SpringApplicationBuilder application = application().sources(handlers).properties(
            "consumer=" + request.consumer(),
            "postbox.worker.enabled=" + !request.endsWhenEmpty(),
            "postbox.worker.concurrency=" + request.concurrency(),
            "postbox.worker.own-session=" + request.hasOwnSession(),
            "spring.transaction.default-timeout=5s"); // the suite's slow handler must outlast it
        for (String name : List.of("timeout", "statement_timeout", "warn_after", "shutdown_timeout")) {
            request.deadline(name).ifPresent(time -> application.properties("postbox.worker." + name + "=" + time));
        }
        request.batch().ifPresent(batch -> application.properties("postbox.worker.batch=" + batch));
        request.rate()
            .ifPresent(rate -> application.properties("postbox.worker.rate." + request.consumer() + "=" + rate));
        request.order()
            .ifPresent(order -> application.properties("postbox.worker.order." + request.consumer() + "=" + order));
        if (request.hasCalls()) {
            application.sources(Calls.class);
        }
        application.initializers(context -> request.middleware()
            .forEach(middleware -> context.getBeanFactory().registerSingleton(middleware.toString(), middleware)));

        ApplicationContext context = start(application);
        if (request.endsWhenEmpty()) {
            return context.getBean(PostboxWorkers.class).runUntilEmpty(request.consumer());
        }
        return Optional.empty();
    }

    @Override
    public int serve(Duration patience, boolean hasTenant) {
        var server = application().sources(Orders.class).web(WebApplicationType.SERVLET)
            .properties("server.address=127.0.0.1", "server.port=0", "patience=" + patience, "tenant=" + hasTenant)
            .run();
        return server.getEnvironment().getRequiredProperty("local.server.port", Integer.class);
    }

    private SpringSession session() {
        if (session == null) {
            start(application().sources(Singles.class));
        }
        return session;
    }

    private ApplicationContext start(SpringApplicationBuilder application) {
        ApplicationContext context = application.run();
        session = context.getBean(SpringSession.class);
        return context;
    }

    private SpringApplicationBuilder application() {
        return new SpringApplicationBuilder(persistence, SpringSession.class)
            .web(WebApplicationType.NONE)
            .properties(settings)
            .initializers(context -> context.getBeanFactory().registerSingleton("dataSource", pool));
    }

    @ImportAutoConfiguration({
        DataSourceTransactionManagerAutoConfiguration.class, TransactionAutoConfiguration.class,
        TransactionManagerCustomizationAutoConfiguration.class, PostboxAutoConfiguration.class})
    static class Jdbc {}

    @AutoConfigurationPackage
    @ImportAutoConfiguration({
        HibernateJpaAutoConfiguration.class, TransactionAutoConfiguration.class,
        TransactionManagerCustomizationAutoConfiguration.class, PostboxAutoConfiguration.class})
    static class Jpa {}

    @RestController
    @ImportAutoConfiguration({
        TomcatServletWebServerAutoConfiguration.class, DispatcherServletAutoConfiguration.class,
        WebMvcAutoConfiguration.class, HttpMessageConvertersAutoConfiguration.class})
    static class Orders {
        private final Session session;

        Orders(SpringSession session) {
            this.session = session;
        }

        @Bean
        static FilterRegistrationBean<IdempotencyFilter> once(
                Postbox postbox, Transactions transactions, Environment environment) {
            Duration patience = Duration.parse(environment.getRequiredProperty("patience"));
            boolean hasTenant = environment.getRequiredProperty("tenant", Boolean.class);
            return new FilterRegistrationBean<>(Shop.filter(postbox, transactions, patience, hasTenant));
        }

        @PostMapping("/orders")
        Map<String, String> place(@RequestBody byte[] body, HttpServletResponse response)
                throws IOException, SQLException {
            return Shop.place(session, Wire.JSON.readTree(body), response);
        }
    }

    /** The session is a proxy, on which its annotations take effect. */
    record Singles(SpringSession session) {
        @PostboxHandler(consumer = "${consumer}")
        public void onTyped(OrderPlaced order, Message message) throws SQLException {
            Shop.handleTyped(session, order, message);
        }

        @PostboxHandler(consumer = "${consumer}", type = "raw")
        public void onRaw(Message message) throws SQLException {
            Shop.handleRaw(session, message);
        }

        @PostboxHandler(consumer = "${consumer}", type = "script")
        public void onScript(Message message) throws SQLException, InterruptedException {
            new Script(session).handle(message);
        }
    }

    record Lists(SpringSession session) {
        @PostboxBatchHandler(consumer = "${consumer}", events = OrderPlaced.class, types = "script")
        public void onList(List<Received<Object>> events) throws SQLException, InterruptedException {
            Shop.handleList(session, events);
        }
    }

    static class ListsWithoutTransaction {
        @PostboxBatchHandler(
            consumer = "${consumer}", events = OrderPlaced.class, types = "script", withoutTransaction = true)
        public void onList(List<Received<Object>> events) throws SQLException, InterruptedException {
            Shop.handleList(null, events);
        }
    }

    static class Calls {
        @PostboxHandler(consumer = "${consumer}", type = "call", withoutTransaction = true)
        public void onCall(Message message) throws SQLException, InterruptedException {
            Script.call(message);
        }
    }

    static class SpringSession implements Session {
        private final PostboxTemplate postbox;
        private final PostboxTestTemplate tester;
        private final JdbcTemplate jdbc;
        private final BeanFactory beans;

        SpringSession(PostboxTemplate postbox, PostboxTestTemplate tester, DataSource pool, BeanFactory beans) {
            this.beans = beans;
            this.postbox = postbox;
            this.tester = tester;
            jdbc = new JdbcTemplate(pool);
        }

        @Transactional(rollbackFor = Exception.class)
        public Object transaction(Body body) throws Exception {
            return body.run(this);
        }

        /** This propagation binds a connection to the thread, without a transaction. */
        @Transactional(propagation = Propagation.SUPPORTS)
        public void publishOnBoundConnection(Event event) {
            sql("SELECT 1");
            publish(event);
        }

        @EventListener
        public void onLiveness(AvailabilityChangeEvent<LivenessState> event) {
            if (event.getSource() instanceof Throwable error) {
                Driver.die(error);
            }
        }

        @Override
        public void sql(String sql) {
            jdbc.execute(sql);
        }

        @Override
        public Connection connection() {
            return DataSourceUtils.getConnection(jdbc.getDataSource());
        }

        @Override
        @Transactional(isolation = Isolation.SERIALIZABLE)
        public void serializable(String sql) {
            sql(sql);
        }

        @Override
        public void nest(String sql, boolean keeps) throws SQLException {
            PlatformTransactionManager manager = beans.getBean(PlatformTransactionManager.class);
            if (!(manager instanceof DataSourceTransactionManager)) { // JPA's manager has no savepoints
                Session.super.nest(sql, keeps);
                return;
            }

            var nested = new DefaultTransactionDefinition(TransactionDefinition.PROPAGATION_NESTED);
            new TransactionTemplate(manager, nested).executeWithoutResult(status -> {
                sql(sql);
                if (!keeps) {
                    status.setRollbackOnly();
                }
            });
        }

        @Override
        public void elsewhere(Work work) {
            var separate = new TransactionTemplate(beans.getBean(PlatformTransactionManager.class));

            postbox.outsideTransaction(() -> separate.executeWithoutResult(_ -> {
                try {
                    work.run(this);
                } catch (SQLException error) {
                    throw new IllegalStateException(error);
                }
            }));
        }

        @Override
        public void insertEffect(String eventId, String detail) {
            jdbc.update("INSERT INTO effect (event_id, detail) VALUES (?, ?)", eventId, detail);
        }

        @Override
        public UUID publish(Object event) {
            return postbox.publish(event);
        }

        @Override
        public List<UUID> publishAll(List<?> events) {
            return postbox.publishAll(events);
        }

        @Override
        public long nextSeq(String type, String id) {
            return postbox.nextSeq(type, id);
        }

        @Override
        public boolean once(String consumer, String eventId) {
            return postbox.once(consumer, eventId);
        }

        @Override
        public InOrder inOrder(String consumer, String type, String id, long seq, String eventId) {
            return postbox.acceptInOrder(consumer, type, id, seq, eventId);
        }

        @Override
        public boolean newer(String consumer, String type, String id, long seq) {
            return postbox.acceptNewer(consumer, type, id, seq);
        }

        @Override
        public void audit(String entity, String id, String action, Object data) {
            postbox.audit(entity, id, action, data);
        }

        @Override
        public List<Message> published() {
            return tester.published();
        }

        @Override
        public void handle(Object event) throws Exception {
            tester.handle("billing", event);
        }
    }
}
