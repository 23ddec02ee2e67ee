package postbox;

import java.sql.Connection;
import java.sql.DatabaseMetaData;
import java.sql.SQLException;
import java.time.Instant;
import java.util.List;
import java.util.Objects;

/** Helps to test code that publishes or handles events, without a relay, a broker or a queue. */
public final class PostboxTester {
    private final Postbox postbox;

    /** Uses the schema and the JSON mapper of this instance. */
    public PostboxTester(Postbox postbox) {
        this.postbox = Objects.requireNonNull(postbox);
    }

    /**
     * Returns the events that this transaction has published so far, in order. It needs PostgreSQL, and the privilege
     * {@code SELECT} on the outbox.
     */
    public List<Message> published(Connection tx) throws SQLException {
        String sql = """
            SELECT event_id, event_type, aggregate_type, aggregate_id, aggregate_seq, schema_version, content_type,
              headers, coalesce(convert_to(payload::text, 'UTF8'), payload_binary) AS payload,
              (extract(epoch FROM created_at) * 1000000)::int8 AS created_us
            FROM %s
            WHERE txid = pg_current_xact_id()
            ORDER BY id""";
        Sql.Reader<Message> reader = row -> Message.readPublished(row, postbox.json);
        return postbox.callPostgres(tx, "outbox",
            dialect -> Sql.query(tx, sql.formatted(dialect.name("outbox")), reader));
    }

    /**
     * Runs the middleware and the event's handler in this transaction. The event is converted to JSON and back, as in a
     * real delivery. The connection may be a mock, and may be null for a handler without a transaction. A
     * {@link BatchHandler} gets a list of one.
     *
     * <p>As in production, the consumer ignores an event type without a handler, and refuses a write beside the
     * transaction.
     *
     * @param event an {@link EventType} record or an {@link Event}
     * @throws IllegalStateException if the event's type has a handler, but its version has none
     * @throws SQLException if the handler ends the transaction, writes beside it, or catches an error that aborts it
     * @throws Exception whatever the handler throws
     */
    public void handle(Connection tx, EventConsumer consumer, Object event) throws Exception {
        WorkerSettings worker = consumer.settings(true);
        Handlers handlers = worker.handlers();
        Message message = toMessage(event, worker.postbox().json).of(worker.consumer());
        if (!handlers.takes(message.eventType())) {
            return;
        }

        if (handlers.needsTransaction(message)) {
            lend(tx, lent -> worker.runHandler(lent, dispatch(handlers, message)));
        } else {
            handlers.dispatch(null, List.of(message));
        }
    }

    /** Writes the payload with this tester's mapper. The argument is the mapper that reads it. */
    private Message toMessage(Object event, Json reader) throws SQLException {
        OutboxRow row = OutboxRow.of(Event.of(event), postbox.json);
        Event.Fields fields = row.event();

        var metadata = new Message.Metadata(row.id().toString(), fields.eventType, fields.aggregateType,
            fields.aggregateId, fields.aggregateSeq, fields.schemaVersion, row.contentType());
        return new Message(metadata, row.headers(), row.payload(), Message.Delivery.first(Instant.now()), reader);
    }

    private static Transactions.Work<Void, Exception> dispatch(Handlers handlers, Message message) {
        return tx -> {
            handlers.dispatch(tx, List.of(message));
            return null;
        };
    }

    private static void lend(Connection tx, Transactions.Work<?, Exception> handler) throws Exception {
        if (tx.getAutoCommit()) {
            throw new NotInTransactionException();
        }

        if (isReal(tx)) {
            lendInSavepoint(tx, handler);
        } else {
            handler.run(GuardedConnection.of(tx));
        }
    }

    private static boolean isReal(Connection tx) throws SQLException {
        DatabaseMetaData database = tx.getMetaData();
        return database != null && String.valueOf(database.getURL()).startsWith("jdbc:");
    }

    /** Lends a test's transaction as a worker lends its own. A failure undoes only the handler's writes. */
    static void lendInSavepoint(Connection tx, Transactions.Work<?, Exception> handler) throws Exception {
        Sql.execute(tx, "SAVEPOINT postbox_test");
        try {
            new Handle(tx).lend(handler);
            release(tx);
        } catch (Throwable error) {
            try {
                Sql.execute(tx, "ROLLBACK TO SAVEPOINT postbox_test");
            } catch (SQLException ended) {
                error.addSuppressed(ended);
            }
            throw error;
        }
    }

    private static void release(Connection tx) throws SQLException {
        try {
            Sql.execute(tx, "RELEASE SAVEPOINT postbox_test");
        } catch (SQLException error) {
            throw new SQLException("the handler ended its transaction, or caught an error that aborted it; "
                + "hint: use a savepoint", error.getSQLState(), error);
        }
    }
}
