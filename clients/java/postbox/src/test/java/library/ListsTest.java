package library;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatIllegalArgumentException;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static testkit.TestDatabase.POOL;

import io.opentelemetry.api.common.AttributeKey;
import io.opentelemetry.api.trace.SpanKind;
import io.opentelemetry.sdk.testing.junit5.OpenTelemetryExtension;
import io.opentelemetry.sdk.trace.data.SpanData;
import java.io.IOException;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.atomic.AtomicBoolean;
import org.assertj.core.api.ThrowableAssert.ThrowingCallable;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import postbox.AggregateId;
import postbox.BadMessageException;
import postbox.BatchTypes;
import postbox.Correlation;
import postbox.Event;
import postbox.EventConsumer;
import postbox.EventType;
import postbox.Handlers;
import postbox.Message;
import postbox.Middleware;
import postbox.OpenTelemetryMiddleware;
import postbox.Postbox;
import postbox.PostboxTester;
import postbox.Received;
import postbox.TestRelay;
import testkit.NeedsDatabase;
import testkit.TestDatabase;
import testkit.TestLog;

/** What the conformance suite cannot see of a handler that takes a list. */
@NeedsDatabase
class ListsTest {
    @RegisterExtension
    static final OpenTelemetryExtension TELEMETRY = OpenTelemetryExtension.create();

    private final Postbox postbox = Postbox.create();
    private final List<List<Object>> lists = new ArrayList<>();
    private Connection tx;

    @BeforeEach
    void begin() throws SQLException {
        TestDatabase.clear();
        tx = POOL.getConnection();
        tx.setAutoCommit(false);
    }

    @AfterEach
    void rollBack() throws SQLException {
        tx.close();
    }

    @Test
    void aSecondHandlerIsRefusedInEitherOrder() {
        Handlers list = Handlers.create().onBatch(Placed.class, (_, _) -> {});
        Handlers single = Handlers.create().on("other", 1, (_, _) -> {});
        Handlers fallback = Handlers.create().fallback((_, _) -> {});

        assertRefused("only handler", () -> list.on(Paid.class, (_, _, _) -> {}));
        assertRefused("only handler", () -> list.fallbackWithoutTransaction(_ -> {}));
        assertRefused("only handler", () -> list.onBatchWithoutTransaction("other", 1, _ -> {}));
        assertRefused("only handler", () -> single.onBatch(Placed.class, (_, _) -> {}));
        assertRefused("only handler", () -> fallback.onBatch(Placed.class, (_, _) -> {}));
    }

    @Test
    void theApplicationsMiddlewareIsRefusedInEitherOrder() {
        Middleware own = (_, _, next) -> next.run();

        assertRefused("takes a list", () -> Handlers.create().use(own).onBatch(Placed.class, (_, _) -> {}));
        assertRefused("takes a list", () -> Handlers.create().onBatch(Placed.class, (_, _) -> {}).use(own));
    }

    @Test
    void unclearTypesAreRefused() {
        assertRefused("named twice", () -> BatchTypes.of(OrderEvent.class, Paid.class));
        assertRefused("named twice", () -> BatchTypes.of(Paid.class).and("paid", 1));
        assertRefused("is not an event", () -> BatchTypes.of(String.class));
        assertRefused("has no event type", () -> Handlers.create().onBatch(BatchTypes.of(), (_, _) -> {}));
    }

    /** Both switches compile only if the elements have the sealed type. */
    @Test
    void aCommonSupertypeGivesATypedList() throws Exception {
        List<Long> ids = new ArrayList<>();
        Handlers bySupertype = Handlers.create().onBatch(OrderEvent.class, (_, events) ->
            events.forEach(received -> ids.add(switch (received.event()) {
                case Placed placed -> placed.id();
                case Paid paid -> -paid.id();
            })));
        Handlers byClasses = Handlers.create().onBatch(BatchTypes.of(Placed.class, Paid.class), (_, events) ->
            events.forEach(received -> ids.add(switch (received.event()) {
                case Placed placed -> 10 * placed.id();
                case Paid paid -> -10 * paid.id();
            })));

        TestRelay relay = new TestRelay(tx, consumer(bySupertype), consumer(byClasses));
        postbox.publishAll(tx, List.of(new Placed(1), new Paid(2)));
        relay.drain();

        assertThat(ids).containsExactly(1L, -2L, 10L, -20L);
    }

    @Test
    void theTestRelayGivesTheDueEventsInListsOfUpToTheBatch() throws Exception {
        TestRelay relay = new TestRelay(tx, consumer(recording()).batch(2));
        Event delayed = Event.of(new Paid(4)).withDelay(Duration.ofDays(1));
        Event ignored = Event.of("order", "1", "viewed");
        postbox.publishAll(tx, List.of(new Placed(1), delayed, ignored, new Paid(2), new Placed(3)));

        assertThat(relay.drain()).map(Message::eventType).containsExactly("placed", "viewed", "paid", "placed");
        assertThat(lists).containsExactly(List.of(new Placed(1), new Paid(2)), List.of(new Placed(3)));

        relay.advance(Duration.ofDays(1));
        relay.drain();
        assertThat(lists).hasSize(3).endsWith(List.of(new Paid(4)));
    }

    @Test
    void theTestRelayUndoesAFailedListAndRetriesAllOfIt() throws Exception {
        AtomicBoolean fails = new AtomicBoolean(true);
        Handlers handlers = Handlers.create().onBatch(Placed.class, (lent, events) -> {
            note(events);
            postbox.publish(lent, new Paid(9));
            if (fails.getAndSet(false)) {
                throw new IOException("it failed");
            }
        });
        TestRelay relay = new TestRelay(tx, consumer(handlers));
        postbox.publishAll(tx, List.of(new Placed(1), new Placed(2)));

        assertThatThrownBy(relay::drain).hasMessage("it failed");
        assertThat(relay.drain()).map(Message::eventType).containsExactly("placed", "placed", "paid");
        assertThat(lists).hasSize(2).containsOnly(List.of(new Placed(1), new Placed(2)));
    }

    @Test
    void theTesterGivesAListOfOneAndFailsAsProductionDoes() throws Exception {
        PostboxTester tester = new PostboxTester(postbox);
        EventConsumer consumer = consumer(Handlers.create().onBatchWithoutTransaction(Placed.class, this::note));
        Event placed = Event.of(new Placed(1));

        tester.handle(null, consumer, placed);
        tester.handle(null, consumer, new Paid(1));
        assertThatThrownBy(() -> tester.handle(null, consumer, placed.withSchemaVersion(2)))
            .hasMessageContaining("no handler for event type \"placed\" version 2");
        assertThatThrownBy(() -> tester.handle(null, consumer, placed.withJsonText("{}")))
            .isInstanceOf(BadMessageException.class);

        assertThat(lists).containsExactly(List.of(new Placed(1)));
    }

    @Test
    void aListHasOneSpanWithLinksAndNoCorrelationId() throws Exception {
        List<Optional<String>> correlations = new ArrayList<>();
        Handlers handlers = Handlers.create()
            .onBatch("placed", 1, (_, _) -> correlations.add(Correlation.current()))
            .use(new OpenTelemetryMiddleware(TELEMETRY.getOpenTelemetry()));
        TestRelay relay = new TestRelay(tx, consumer(handlers));

        List<String> traces = List.of("1".repeat(32), "2".repeat(32));
        for (String trace : traces) {
            postbox.publish(tx, Event.of(new Placed(1))
                .withHeader("traceparent", "00-" + trace + "-00f067aa0ba902b7-01")
                .withHeader("correlation_id", "of-the-event"));
        }
        postbox.publish(tx, new Placed(2));
        Correlation.call("of-the-test", relay::drain);

        assertThat(correlations).containsExactly(Optional.empty());
        assertThat(TELEMETRY.getSpans()).hasSize(1);

        SpanData span = TELEMETRY.getSpans().getFirst();
        assertThat(span.getKind()).isEqualTo(SpanKind.CONSUMER);
        assertThat(span.getParentSpanContext().isValid()).isFalse();
        assertThat(span.getLinks()).map(link -> link.getSpanContext().getTraceId()).isEqualTo(traces);
        assertThat(span.getAttributes().get(AttributeKey.longKey("messaging.batch.message_count"))).isEqualTo(3);
        assertThat(TELEMETRY.getMetrics().getFirst().getHistogramData().getPoints())
            .singleElement().matches(point -> point.getCount() == 1);
    }

    @Test
    void theLogNamesTheFirstEventAndTheLength() throws Exception {
        String name = UUID.randomUUID().toString();
        TestDatabase.register(name);
        TestDatabase.enqueue(name, "placed", "{\"id\": 1}");
        TestDatabase.enqueue(name, "placed", "{\"id\": 2}");

        List<String> firstIds = new ArrayList<>();
        Handlers handlers = Handlers.create().onBatch(Placed.class, (_, events) -> {
            if (events.size() > 1) {
                firstIds.add(events.getFirst().message().eventId());
                throw new IOException("it failed");
            }
        });

        try (TestLog log = new TestLog()) {
            postbox.consumer(POOL, name, handlers).concurrency(1).runUntilEmpty();
            assertThat(log.lines).filteredOn(line -> line.contains("it failed"))
                .singleElement().asString().contains("event " + firstIds.getFirst(), "in a batch of 2");
            assertThat(log.errors()).isEmpty();
        }
    }

    private Handlers recording() {
        return Handlers.create().onBatch(OrderEvent.class, (_, events) -> note(events));
    }

    private <T> void note(List<Received<T>> events) {
        lists.add(events.stream().<Object>map(Received::event).toList());
    }

    private EventConsumer consumer(Handlers handlers) {
        return postbox.consumer(POOL, "lists", handlers);
    }

    private static void assertRefused(String problem, ThrowingCallable registration) {
        assertThatIllegalArgumentException().isThrownBy(registration).withMessageContainingAll(problem, "hint:");
    }

    sealed interface OrderEvent {}

    @EventType(name = "placed", aggregate = "order")
    record Placed(@AggregateId long id) implements OrderEvent {}

    @EventType(name = "paid", aggregate = "order")
    record Paid(@AggregateId long id) implements OrderEvent {}
}
