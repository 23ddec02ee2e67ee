package conformance;

import static conformance.Wire.number;
import static conformance.Wire.text;
import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import io.opentelemetry.api.trace.Span;
import io.opentelemetry.api.trace.SpanContext;
import io.opentelemetry.api.trace.TraceFlags;
import io.opentelemetry.api.trace.TraceState;
import io.opentelemetry.context.Scope;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import javax.sql.DataSource;
import org.slf4j.MDC;
import org.springframework.transaction.IllegalTransactionStateException;
import postbox.BadMessageException;
import postbox.BadSignatureException;
import postbox.Correlation;
import postbox.InvalidEventException;
import postbox.InvalidIdException;
import postbox.NotInTransactionException;
import postbox.NotInstalledException;
import postbox.PayloadTooLargeException;
import postbox.Postbox;
import postbox.PostboxException;
import postbox.Schema;
import postbox.SequenceConflictException;
import postbox.WebhookVerifier;

/** The conformance driver, which answers the suite's requests on standard input. */
public final class Driver {
    private static final Map<Class<?>, String> KINDS = Map.of(
        NotInTransactionException.class, "not_in_transaction",
        IllegalTransactionStateException.class, "not_in_transaction",
        PayloadTooLargeException.class, "payload_too_large",
        InvalidEventException.class, "invalid_event",
        SequenceConflictException.class, "sequence_conflict",
        InvalidIdException.class, "invalid_id",
        NotInstalledException.class, "not_installed",
        BadMessageException.class, "bad_message",
        BadSignatureException.class, "bad_signature");

    private final Postbox postbox;
    private final Adapter adapter;

    private Driver(String name, String url) {
        String schema = System.getenv("SCHEMA");
        boolean isPooler = "1".equals(System.getenv("POOLER"));
        boolean isMariaDb = name.equals("jdbc-mariadb"); // the URL's scheme selects the JDBC driver
        DataSource pool = Databases.pool(isMariaDb ? url.replaceFirst("mysql", "mariadb") : url, isPooler);
        postbox = schema == null ? Postbox.create() : Postbox.create().withSchema(schema);
        adapter = name.startsWith("spring")
            ? new SpringAdapter(pool, name.equals("spring-jpa"), schema)
            : new JdbcAdapter(postbox, pool);
    }

    public static void main(String[] args) throws Exception {
        PrintStream replies = new PrintStream(System.out, true, UTF_8);
        System.setOut(System.err);
        Driver driver = new Driver(args[0], args[1]);
        BufferedReader requests = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        for (String line = requests.readLine(); line != null; line = requests.readLine()) {
            synchronized (Driver.class) {
                replies.println(driver.reply(Wire.JSON.readTree(line)));
            }
        }
        System.exit(0); // the shutdown hooks stop the worker
    }

    /** Ends the process as SIGKILL does, but not before the suite has its reply to {@code work}. */
    static synchronized void crash() {
        Runtime.getRuntime().halt(137);
    }

    /** Ends the process after its worker has failed. */
    static Void die(Throwable error) {
        error.printStackTrace();
        Runtime.getRuntime().halt(1);
        return null;
    }

    private ObjectNode reply(JsonNode request) {
        ObjectNode reply = Wire.JSON.createObjectNode();
        try {
            return reply.set("ok", Wire.JSON.valueToTree(answer(request)));
        } catch (Exception error) {
            if (text(request, "do").equals("work") && !new WorkRequest(request).endsWhenEmpty()) {
                die(error);
            }
            // The starter wraps postbox's errors in Spring's.
            Throwable typed = error.getCause() instanceof PostboxException cause ? cause : error;
            return reply.put("error", KINDS.getOrDefault(typed.getClass(), "other")).put("message", error.toString());
        }
    }

    private Object answer(JsonNode request) throws Exception {
        switch (text(request, "do")) {
            case "transaction":
                return inContext(request);
            case "outside":
                adapter.publishOutside(text(request, "with"), Wire.event(request.get("event")));
                return null;
            case "decode":
                return Wire.result(
                    postbox.decode(Wire.headers(request), Wire.bytes(request, "body"), text(request, "key")));
            case "verify":
                new WebhookVerifier(Wire.JSON.treeToValue(request.get("secrets"), String[].class))
                    .verify(Wire.headers(request), Wire.bytes(request, "body"));
                return true;
            case "schema":
                return Schema.sql(text(request, "database"), text(request, "part"));
            case "work":
                MDC.put("tenant", "run");
                return adapter.work(new WorkRequest(request)).orElse(null);
            case "serve":
                Duration patience = Duration.ofMillis(Math.round(request.get("patience_s").asDouble() * 1000));
                return adapter.serve(patience, request.path("tenant").asBoolean(true));
            default:
                throw new IllegalArgumentException("unknown request " + text(request, "do"));
        }
    }

    private Object inContext(JsonNode request) throws Exception {
        SpanContext span = SpanContext.getInvalid();
        if (request.hasNonNull("traceparent")) {
            String[] parts = text(request, "traceparent").split("-");
            span = SpanContext.create(parts[1], parts[2], TraceFlags.fromHex(parts[3], 0), TraceState.getDefault());
        }
        Scope scope = Span.wrap(span).makeCurrent();
        try (scope) {
            return Correlation.call(text(request, "correlation_id"), () -> transaction(request));
        }
    }

    private Object transaction(JsonNode request) throws Exception {
        List<Object> results = new ArrayList<>();
        Exception rollback = new Exception("the suite asks for a rollback");
        try {
            adapter.transaction(session -> {
                for (JsonNode step : request.get("steps")) {
                    results.add(step(session, step));
                }
                if (request.path("rollback").asBoolean()) {
                    throw rollback;
                }
                return null;
            });
        } catch (Exception error) {
            if (error != rollback) {
                throw error;
            }
        }
        return results;
    }

    private static Object step(Session session, JsonNode step) throws Exception {
        String consumer = text(step, "consumer");
        String type = text(step, "aggregate_type");
        String id = text(step, "aggregate_id");
        switch (text(step, "do")) {
            case "sql":
                session.sql(text(step, "sql"));
                return null;
            case "publish":
                return session.publish(Wire.event(step.get("event")));
            case "publish_all":
                return session.publishAll(step.get("events").valueStream().map(Wire::event).toList());
            case "publish_typed":
                return session.publish(Wire.typed(step));
            case "next_seq":
                return Long.toString(session.nextSeq(type, id));
            case "once":
                return session.once(consumer, text(step, "event_id"));
            case "in_order":
                return session.inOrder(consumer, type, id, number(step, "seq"), text(step, "event_id"))
                    .name().toLowerCase(Locale.ROOT);
            case "newer":
                return session.newer(consumer, type, id, number(step, "seq"));
            case "audit":
                session.audit(text(step, "entity"), text(step, "id"), text(step, "action"), step.get("data"));
                return null;
            case "published":
                return session.published().stream().map(Wire::result).toList();
            case "handle_typed":
                session.handle(Wire.typed(step));
                return null;
            default:
                throw new IllegalArgumentException("unknown step " + text(step, "do"));
        }
    }
}
