"""The outbox and the inbox on MongoDB."""

import asyncio
import inspect
import json
import sqlite3
import uuid
from contextlib import closing, contextmanager
from contextvars import copy_context
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest
from bson import Int64
from opentelemetry import trace
from pymongo import AsyncMongoClient, MongoClient
from pymongo.errors import BulkWriteError, OperationFailure

import postbox
from conftest import server_url
from postbox import Event, InvalidEvent, InvalidId, NotInTransaction, PayloadTooLarge
from postbox.pymongo import AsyncInbox, AsyncOutbox, Inbox, Outbox

EVENT = Event("order", 1, "order.placed", {"total": 10})
EVENT_ID = "0198c5a2-7b1e-7c3d-9f00-0123456789ab"


@dataclass
class Placed(postbox.TypedEvent, event_type="order.placed", aggregate_type="order", aggregate_id="id"):
    id: int


def event_with(**fields):
    return Event(**{"aggregate_type": "order", "aggregate_id": 1, "event_type": "order.placed", **fields})


def with_types(document):
    """PyMongo reads an int32 as `int`, an int64 as `Int64`, and only binary of subtype 0 as `bytes`."""
    return {name: (type(value), value) for name, value in document.items()}


def counts(mongo):
    return tuple(mongo[name].count_documents({}) for name in ["effect", "outbox", "postbox_inbox"])


@pytest.fixture(scope="module")
def mongodb_url():
    url = server_url("TEST_MONGODB_URL", "a MongoDB replica set")
    with MongoClient(url) as client:
        client.admin.command("ping")  # only the first test waits for an unreachable server
    return url


@pytest.fixture
def mongo(mongodb_url):
    """A new database, through a blocking client."""
    with MongoClient(mongodb_url, tz_aware=True) as client:
        name = f"postbox_test_{uuid.uuid4().hex}"
        try:
            yield client[name]
        finally:
            client.drop_database(name)


class App:
    """An application with a blocking or an async client. `run` waits for a call, so that one test covers both."""

    def __init__(self, database, runner):
        self.database = database
        self.runner = runner
        is_async = isinstance(database.client, AsyncMongoClient)
        self.Outbox, self.Inbox = (AsyncOutbox, AsyncInbox) if is_async else (Outbox, Inbox)
        self.outbox = self.Outbox(database)
        self.inbox = self.Inbox(database, "billing")

    def run(self, result):
        async def wait():
            return await result

        return self.runner.run(wait(), context=copy_context()) if inspect.isawaitable(result) else result

    @contextmanager
    def session(self):
        session = self.database.client.start_session()
        try:
            yield session
        finally:
            self.run(session.end_session())

    @contextmanager
    def transaction(self):
        with self.session() as tx:
            self.run(tx.start_transaction())
            yield tx
            if tx.in_transaction:
                self.run(tx.commit_transaction())

    def publish(self, *events):
        with self.transaction() as tx:
            return self.run(self.outbox.publish_all(tx, events))

    def write_effect(self, tx):
        self.run(self.database.effect.insert_one({}, session=tx))


@pytest.fixture(params=[MongoClient, AsyncMongoClient], ids=["blocking", "async"])
def app(request, mongodb_url, mongo):
    with asyncio.Runner() as runner:
        client = request.param(mongodb_url)
        app = App(client[mongo.name], runner)
        try:
            yield app
        finally:
            app.run(client.close())


only_async = pytest.mark.parametrize("app", [AsyncMongoClient], ids=["async"], indirect=True)


def test_a_minimal_event_stores_no_optional_field(app, mongo):
    before = datetime.now(UTC).replace(microsecond=0)
    with app.transaction() as tx:
        event_id = app.run(app.outbox.publish(tx, event_with(ordered=True)))
    [stored] = mongo.outbox.find()
    assert before <= stored.pop("created_at") <= datetime.now(UTC)
    assert (str(uuid.UUID(event_id)), uuid.UUID(event_id).version) == (event_id, 7)
    assert with_types(stored) == {
        "_id": (str, event_id),
        "aggregate_type": (str, "order"),
        "aggregate_id": (str, "1"),
        "event_type": (str, "order.placed"),
        "schema_version": (int, 1),
        "headers": (str, "{}"),
    }


def test_every_option_has_its_bson_type(app, mongo):
    event = event_with(
        json_text='{"total":  1.10}',
        event_id=EVENT_ID.upper(),
        schema_version=2**31 - 1,
        aggregate_seq=0,
        content_type="application/vnd.order+json",
        destination="orders",
        headers={"$a.b": "é"},
        available_at=datetime(2100, 1, 2, 3, 4, 5, 6001, UTC),
    )
    assert app.publish(event) == [EVENT_ID]
    [stored] = mongo.outbox.find()
    assert type(stored.pop("created_at")) is datetime
    assert with_types(stored) == {
        "_id": (str, EVENT_ID),
        "aggregate_type": (str, "order"),
        "aggregate_id": (str, "1"),
        "event_type": (str, "order.placed"),
        "schema_version": (int, 2**31 - 1),
        "aggregate_seq": (Int64, 0),
        "payload": (str, '{"total":  1.10}'),
        "content_type": (str, "application/vnd.order+json"),
        "destination": (str, "orders"),
        "headers": (str, '{"$a.b":"é"}'),
        "available_at": (datetime, datetime(2100, 1, 2, 3, 4, 5, 7000, UTC)),
    }


def test_bytes_are_stored_as_generic_binary(app, mongo):
    app.publish(event_with(binary=b"\0\xff"), event_with(binary=b""))
    stored = [(type(each["payload"]), each["payload"], "content_type" in each) for each in mongo.outbox.find()]
    assert stored == [(bytes, b"\0\xff", False), (bytes, b"", False)]


def test_integers_keep_64_bits(app, mongo):
    limits = [-(2**63), 2**63 - 1]
    app.publish(*(Event.of(Placed(limit), aggregate_seq=limit) for limit in limits))
    stored = [(each["aggregate_id"], each["aggregate_seq"], each["payload"]) for each in mongo.outbox.find()]
    assert stored == [(str(limit), limit, f'{{"id":{limit}}}') for limit in limits]


def test_a_delay_counts_from_the_creation(app, mongo):
    app.publish(*(event_with(delay=timedelta(days=days)) for days in [1, 0, 8_000 * 365]))
    day, none, longest = mongo.outbox.find()
    assert day["available_at"] - day["created_at"] in [timedelta(days=1), timedelta(days=1, milliseconds=1)]
    assert "available_at" not in none
    assert longest["available_at"] == datetime(9999, 12, 31, tzinfo=UTC)


def test_the_trace_and_the_correlation_id_become_headers(app, mongo):
    span = trace.NonRecordingSpan(trace.SpanContext(1, 2, is_remote=False))
    with trace.use_span(span), postbox.correlate("req-7"):
        app.publish(Placed(1))
    headers = json.loads(mongo.outbox.find_one()["headers"])
    assert headers == {"traceparent": f"00-{1:032x}-{2:016x}-00", "correlation_id": "req-7"}


def test_a_batch_reaches_the_change_stream_in_order(app, mongo):
    event_ids = [str(uuid.UUID(int=number)) for number in range(50, 0, -1)]
    with mongo.outbox.watch([{"$match": {"operationType": "insert"}}]) as changes:
        assert app.publish(*(event_with(event_id=event_id) for event_id in event_ids)) == event_ids
        assert counts(mongo) == (0, 50, 0)
        assert [next(changes)["documentKey"]["_id"] for _ in event_ids] == event_ids
    assert app.publish() == []


def test_generated_ids_increase(app):
    event_ids = app.publish(*[EVENT] * 50)
    assert event_ids == sorted(set(event_ids))


def test_a_rollback_discards_the_event_and_the_inbox_record(app, mongo):
    for ending, expected in [("abort_transaction", (0, 0, 0)), ("commit_transaction", (1, 1, 1))]:
        with app.transaction() as tx:
            assert app.run(app.inbox.once(tx, EVENT_ID)) is True
            app.write_effect(tx)
            app.run(app.outbox.publish(tx, EVENT))
            app.run(getattr(tx, ending)())
        assert counts(mongo) == expected


def test_anything_but_a_session_in_a_transaction_is_refused(app, mongo):
    with app.session() as idle, app.transaction() as committed, app.transaction() as aborted:
        app.run(committed.commit_transaction())
        app.run(aborted.abort_transaction())
        for tx in [idle, committed, aborted, None, app.database, app.database.client]:
            for call, argument in [(app.outbox.publish, EVENT), (app.outbox.publish_all, []), (app.inbox.once, "1")]:
                with pytest.raises(NotInTransaction):
                    call(tx, argument)
    assert counts(mongo) == (0, 0, 0)


@only_async
def test_the_wrong_class_is_refused(app, mongo):
    for make in [Outbox, lambda database: Inbox(database, "billing")]:
        with pytest.raises(TypeError, match="is not PyMongo's Database"):
            make(app.database)
    for make in [AsyncOutbox, lambda database: AsyncInbox(database, "billing")]:
        with pytest.raises(TypeError, match="is not PyMongo's AsyncDatabase"):
            make(mongo)
    with app.transaction() as tx, pytest.raises(TypeError, match="is async"):
        Outbox(mongo).publish(tx, EVENT)
    with mongo.client.start_session() as tx, tx.start_transaction():
        with pytest.raises(TypeError, match="is blocking"):
            app.outbox.publish(tx, EVENT)
        with pytest.raises(NotInTransaction, match="postbox.pymongo"):
            postbox.Outbox().publish(tx, EVENT)


def test_an_invalid_event_stops_its_whole_batch(app, mongo):
    mistakes = [
        {"aggregate_type": ""},
        {"aggregate_id": None},
        {"event_type": "a\0b"},
        {"event_id": "42"},
        {"payload": float("nan")},
        {"json_text": "{"},
        {"payload": 1, "binary": b"1"},
        {"headers": {"event_id": "1"}},
        {"aggregate_seq": 2**63},
        {"schema_version": 2**31},
        {"available_at": datetime(2100, 1, 1)},
    ]
    with app.transaction() as tx:
        for fields in mistakes:
            with pytest.raises(InvalidEvent):
                app.run(app.outbox.publish_all(tx, [EVENT, event_with(**fields)]))
        with pytest.raises(PayloadTooLarge):
            app.run(app.outbox.publish_all(tx, [EVENT, event_with(binary=bytes(1_000_000))]))
        for event_id in ["", None]:
            with pytest.raises(InvalidId):
                app.run(app.inbox.once(tx, event_id))
    assert counts(mongo) == (0, 0, 0)


def test_the_collections_and_the_payload_limit_are_settings(app, mongo):
    outbox = app.Outbox(app.database, collection="events", payload_bytes_max=2)
    with app.transaction() as tx:
        app.run(outbox.publish(tx, event_with(binary=b"12")))
        app.run(app.Inbox(app.database, "billing", collection="seen").once(tx, "1"))
        with pytest.raises(PayloadTooLarge):
            app.run(outbox.publish(tx, event_with(binary=b"123")))
    assert sorted(mongo.list_collection_names()) == ["events", "seen"]


def test_a_repeated_event_id_raises_the_drivers_error(app):
    app.publish(event_with(event_id=EVENT_ID))
    with pytest.raises(BulkWriteError):
        app.publish(event_with(event_id=EVENT_ID))


def test_the_inbox_stores_the_same_ids_as_on_sqlite(app, mongo):
    event_ids = [EVENT_ID.upper(), uuid.uuid4(), uuid.uuid4().hex, "evt_é", 42]
    with closing(sqlite3.connect(":memory:")) as sqlite, app.transaction() as tx:
        sqlite.executescript("BEGIN;" + postbox.schema_sql("sqlite", "inbox"))
        for event_id in event_ids:
            assert postbox.Inbox("billing").once(sqlite, event_id) and app.run(app.inbox.once(tx, event_id))
        expected = sqlite.execute("SELECT event_id FROM postbox_inbox ORDER BY event_id").fetchall()
    for stored, (event_id,) in zip(mongo.postbox_inbox.find().sort("_id"), expected, strict=True):
        assert list(stored.pop("_id").items()) == [("consumer", "billing"), ("event_id", event_id)]
        assert {name: type(value) for name, value in stored.items()} == {"received_at": datetime}


def test_a_duplicate_changes_nothing_and_keeps_the_transaction(app, mongo):
    with app.transaction() as tx:
        assert [app.run(app.inbox.once(tx, EVENT_ID)) for _ in range(2)] == [True, False]
    first = mongo.postbox_inbox.find_one()
    with app.transaction() as tx:
        assert app.run(app.inbox.once(tx, uuid.UUID(EVENT_ID))) is False
        assert app.run(app.Inbox(app.database, "shipping").once(tx, EVENT_ID)) is True
        app.write_effect(tx)
    assert counts(mongo) == (1, 0, 2)
    assert mongo.postbox_inbox.find_one({"_id": first["_id"]}) == first


@pytest.mark.parametrize("winner", ["open", "committed"])
def test_concurrent_transactions_apply_an_event_once(winner, app, mongo):
    mongo.create_collection("postbox_inbox")
    mongo.create_collection("effect")
    with app.transaction() as first, app.transaction() as second:
        app.write_effect(second)  # takes its snapshot before the winner commits
        assert app.run(app.inbox.once(first, EVENT_ID)) is True
        app.write_effect(first)
        if winner == "committed":
            app.run(first.commit_transaction())
        with pytest.raises(OperationFailure) as conflict:
            app.run(app.inbox.once(second, EVENT_ID))
        assert conflict.value.has_error_label("TransientTransactionError")
        app.run(second.abort_transaction())
    with app.session() as session:
        assert app.run(session.with_transaction(lambda tx: app.inbox.once(tx, EVENT_ID))) is False
    assert counts(mongo) == (1, 0, 1)


def test_concurrent_transactions_that_create_the_inbox_apply_an_event_once(app, mongo):
    def apply(tx):
        if app.run(app.inbox.once(tx, EVENT_ID)):
            app.write_effect(tx)

    mongo.create_collection("effect")
    with pytest.raises(OperationFailure) as conflict, app.transaction() as second, app.transaction() as first:
        apply(first)
        apply(second)
    assert conflict.value.has_error_label("TransientTransactionError")

    # The server may report the conflict before either transaction commits. In both cases, the application retries.
    with app.transaction() as retry:
        apply(retry)
    assert counts(mongo) == (1, 0, 1), conflict.value


@only_async
def test_a_forgotten_await_fails_only_its_own_transaction(app, mongo, caplog):
    async def forgetful(tx):
        await app.database.effect.insert_one({}, session=tx)
        app.outbox.publish(tx, EVENT)
        app.outbox.publish_all(tx, [EVENT])

    async def failing(tx):
        await forgetful(tx)
        raise KeyError

    async def unawaited_check(tx):
        if app.inbox.once(tx, EVENT_ID):
            await app.database.effect.insert_one({}, session=tx)

    with app.session() as session:
        for callback, error in [(forgetful, RuntimeError), (failing, KeyError), (unawaited_check, TypeError)]:
            with pytest.raises(error):
                app.run(session.with_transaction(callback))
            app.run(session.with_transaction(lambda tx: app.outbox.publish(tx, EVENT)))
    assert counts(mongo) == (0, 3, 0)
    assert "add `await`" in caplog.text


@only_async
def test_an_await_after_the_transaction_is_refused(app, mongo):
    with app.transaction() as tx:
        late = app.outbox.publish(tx, EVENT)
        app.run(tx.abort_transaction())
        with pytest.raises(NotInTransaction):
            app.run(late)
    assert counts(mongo) == (0, 0, 0)
