"""The service that the conformance suite describes: its events, steps and handlers.

The code is written once, as coroutines. With a blocking adapter they never suspend, and `finish` runs them.
"""

import json
import os
import signal
from base64 import b64decode, b64encode
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any

import postbox
from adapters import Adapter
from coroutines import finish, result_of
from postbox import testing
from script import Script, log

CHOSEN_SCHEMA = os.environ.get("SCHEMA")
SCHEMA = CHOSEN_SCHEMA or "postbox"
Json = dict[str, Any]


@dataclass
class OrderPlaced(
    postbox.TypedEvent, event_type="order.placed", aggregate_type="order", aggregate_id="order", schema_version=2
):
    order: str
    total: int
    note: str


def event_of(fields: Json) -> postbox.Event:
    conversions: dict[str, tuple[str, Callable[[Any], Any]]] = {
        "json": ("json_text", str),
        "binary": ("binary", b64decode),
        "aggregate_seq": ("aggregate_seq", int),
        "delay_s": ("delay", lambda seconds: timedelta(seconds=seconds)),
    }
    arguments: Json = {"aggregate_type": "", "aggregate_id": None, "event_type": ""}
    for field, value in fields.items():
        if value is not None:
            name, convert = conversions.get(field, (field, lambda same: same))
            arguments[name] = convert(value)
    return postbox.Event(**arguments)


def fields_of(event: postbox.ReceivedEvent) -> Json:
    names = ["event_id", "event_type", "aggregate_type", "aggregate_id", "schema_version", "content_type", "headers"]
    return {name: getattr(event, name) for name in names} | {
        "aggregate_seq": None if event.aggregate_seq is None else str(event.aggregate_seq),
        "binary": None if event.payload is None else b64encode(event.payload).decode(),
    }


class Service:
    def __init__(self, adapter: Adapter, url: str) -> None:
        self.adapter = adapter
        self.is_mysql = url.startswith("mysql")
        self.outbox: Any = (postbox.AsyncOutbox if adapter.is_async else postbox.Outbox)(schema=CHOSEN_SCHEMA)

    async def execute(self, tx: Any, sql: str) -> None:
        await result_of(self.adapter.execute(tx, sql))

    async def insert_effect(self, tx: Any, event_id: str, detail: str) -> None:
        """Hexadecimal literals spare the driver each adapter's style of parameters."""
        literal = "_utf8mb4 X'{}'" if self.is_mysql else "convert_from(decode('{}', 'hex'), 'UTF8')"
        values = ", ".join(literal.format(text.encode().hex()) for text in (event_id, detail))
        await self.execute(tx, f"INSERT INTO effect (event_id, detail) VALUES ({values})")

    def step(self, tx: Any, step: Json) -> Any:
        """Returns the step's result, or an awaitable of it."""
        is_async = self.adapter.is_async
        inbox: Any = (postbox.AsyncInbox if is_async else postbox.Inbox)(step.get("consumer", ""), schema=SCHEMA)
        aggregate = (step.get("aggregate_type"), step.get("aggregate_id"))
        match step["do"]:
            case "sql":
                return self.execute(tx, step["sql"])
            case "publish":
                return self.outbox.publish(tx, event_of(step["event"]))
            case "publish_all":
                return self.outbox.publish_all(tx, map(event_of, step["events"]))
            case "publish_typed":
                return self.outbox.publish(tx, OrderPlaced(step["order"], int(step["total"]), step["note"]))
            case "next_seq":
                return self._next_seq(tx, aggregate)
            case "once":
                return inbox.once(tx, step["event_id"])
            case "in_order":
                return inbox.in_order(tx, *aggregate, int(step["seq"]), step["event_id"])
            case "newer":
                return inbox.newer(tx, *aggregate, int(step["seq"]))
            case "audit":
                return self.outbox.audit(tx, step["entity"], step["id"], step["action"], step["data"])
            case "published":
                return self._published(tx)
            case "handle_typed":
                handle: Any = testing.handle_async if is_async else testing.handle
                return handle(
                    self.worker({"consumer": "test"}), tx, OrderPlaced(step["order"], int(step["total"]), step["note"])
                )
        raise ValueError(f"unknown step {step['do']}")

    async def _next_seq(self, tx: Any, aggregate: tuple[Any, Any]) -> str:
        return str(await result_of(self.outbox.next_seq(tx, *aggregate)))

    async def _published(self, tx: Any) -> list[Json]:
        published: Any = testing.published_async if self.adapter.is_async else testing.published
        return [fields_of(event) for event in await result_of(published(tx, schema=SCHEMA))]

    def worker(self, request: Json) -> Any:
        options = {name: request.get(name, 1) for name in ["concurrency", "batch"]}
        options["own_session"] = bool(request.get("own_session"))
        options["rate"] = request.get("rate")
        options["order"] = request.get("order")
        for name in ["timeout", "statement_timeout", "warn_after", "shutdown_timeout"]:
            if seconds := request.get(f"{name}_s"):
                options[name] = timedelta(seconds=seconds)
        if request.get("timeout_s") == 0:
            options["timeout"] = None

        cls: Any = postbox.AsyncConsumer if self.adapter.is_async else postbox.Consumer
        worker = cls(self.adapter.database, request["consumer"], schema=CHOSEN_SCHEMA, **options)

        if kind := request.get("list"):
            has_transaction = kind == "with_transaction"
            handler = self._on_list if has_transaction else partial(self._on_list, None)
            worker.on_batch(OrderPlaced, "script", without_transaction=not has_transaction)(self._native(handler))
            return worker

        worker.on(OrderPlaced)(self._native(self._on_order))
        worker.on("raw")(self._native(self._on_raw))
        worker.on("script")(self._native(Script(self.adapter, self.outbox).run))
        if request.get("without_transaction"):
            worker.on("call", without_transaction=True)(self._native(Script(self.adapter, self.outbox).call))
        for name in ["outer", "inner"] if request.get("middleware") else []:
            worker.middleware(self._native(partial(_logging, name)))
        return worker

    def _native(self, function: Any) -> Any:
        return function if self.adapter.is_async else lambda *arguments: finish(function(*arguments))

    async def _on_order(self, tx: Any, order: OrderPlaced, event: postbox.ReceivedEvent) -> None:
        await self.insert_effect(tx, event.event_id, f"{order.total}|{order.note}")

    async def _on_list(
        self, tx: Any, elements: list[tuple[OrderPlaced, postbox.ReceivedEvent] | postbox.ReceivedEvent]
    ) -> None:
        events = [element[1] if isinstance(element, tuple) else element for element in elements]
        log(f"list {','.join(event.event_id for event in events)};")

        for element in elements:
            if not isinstance(element, tuple):
                await Script(self.adapter, self.outbox).run(tx, element)
            elif tx is None:
                log(f"typed {element[0].total};")
            else:
                await self._on_order(tx, *element)

    async def _on_raw(self, tx: Any, event: postbox.ReceivedEvent) -> None:
        await self.insert_effect(tx, event.event_id, json.dumps(fields_of(event) | {"attempts": event.attempts}))
        if sql := event.headers.get("sql"):
            await self.execute(tx, sql)
        match event.headers.get("act"):
            case "forward":
                await result_of(self.outbox.publish(tx, postbox.Event("raw", "forwarded", "forwarded")))
            case "fail":
                raise RuntimeError("it failed")
            case "later":
                raise postbox.TryLater(timedelta(hours=1))
            case "crash":
                os.kill(os.getpid(), signal.SIGKILL)

    async def place_order(self, tx: Any, body: Json) -> Json:
        """The work of `POST /orders`. Returns the response's body."""
        event_id = await result_of(self.outbox.publish(tx, OrderPlaced("1", 1, body["note"])))
        await self.insert_effect(tx, event_id, body["note"])
        await result_of(self.outbox.audit(tx, "order", "1", "placed", {}))
        if body.get("sql"):
            await self.execute(tx, body["sql"])
        if body.get("fail"):
            raise RuntimeError("it failed")
        return {"event_id": event_id, "note": body["note"]}


async def _logging(name: str, _tx: Any, _event: postbox.ReceivedEvent, call_next: Callable[[], Any]) -> None:
    log(f"before {name}")
    await result_of(call_next())
    log(f"after {name}")
