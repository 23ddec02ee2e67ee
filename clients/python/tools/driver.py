"""The conformance driver: answers the suite's requests on standard input, with only the library's public API."""

import asyncio
import json
import os
import signal
import sys
import threading
import traceback
from base64 import b64decode
from collections.abc import Coroutine
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from contextvars import copy_context
from datetime import timedelta
from typing import Any

from opentelemetry import context, propagate

import postbox
import servers
from adapters import ADAPTERS
from coroutines import entered, finish, result_of
from script import tenant
from service import Json, Service, event_of, fields_of

KINDS: dict[type, str] = {
    postbox.NotInTransaction: "not_in_transaction",
    postbox.PayloadTooLarge: "payload_too_large",
    postbox.InvalidEvent: "invalid_event",
    postbox.SequenceConflict: "sequence_conflict",
    postbox.InvalidId: "invalid_id",
    postbox.NotInstalled: "not_installed",
    postbox.BadMessage: "bad_message",
    postbox.BadSignature: "bad_signature",
}


class Rollback(Exception):
    """Leaves a transaction's block without a commit."""


class Driver:
    def __init__(self, adapter: str, url: str) -> None:
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        self.adapter = self.on_loop(ADAPTERS[adapter](url)).result()
        self.service = Service(self.adapter, url)
        self.workers: dict[Future[None], Any] = {}

    def on_loop(self, coroutine: Coroutine[Any, Any, Any]) -> Future[Any]:
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop)

    def reply(self, request: Json) -> Json:
        try:
            answer = self.answer(request)
            return {"ok": self.on_loop(answer).result() if self.adapter.is_async else finish(answer)}
        except Exception as error:
            return {"error": KINDS.get(type(error), "other"), "message": str(error)}

    async def answer(self, request: Json) -> Any:
        match request["do"]:
            case "transaction":
                return await self.transaction(request)
            case "outside" if request["with"] == "pool":
                return await result_of(self.service.outbox.publish(self.adapter.pool, event_of(request["event"])))
            case "outside":
                async with entered(self.adapter.connection()) as connection:
                    return await result_of(self.service.outbox.publish(connection, event_of(request["event"])))
            case "decode":
                return fields_of(postbox.decode(request["headers"], b64decode(request["body"]), request.get("key")))
            case "verify":
                postbox.verify(request["secrets"], request["headers"], b64decode(request["body"]))
                return True
            case "schema":
                return postbox.schema_sql(request["database"], request["part"])
            case "work":
                return await self.work(request)
            case "serve":
                serve = getattr(servers, request["framework"])
                patience = timedelta(seconds=request["patience_s"])
                return serve(self.service, patience, request.get("tenant") is not False, self.loop)
        raise ValueError(f"unknown request {request['do']}")

    async def transaction(self, request: Json) -> list[Any]:
        token = context.attach(propagate.extract({"traceparent": request.get("traceparent") or ""}))
        try:
            with postbox.correlate(request.get("correlation_id")), suppress(Rollback):
                async with entered(self.adapter.transaction()) as tx:
                    results = [await result_of(self.service.step(tx, step)) for step in request["steps"]]
                    if request.get("rollback"):
                        raise Rollback
            return results
        finally:
            context.detach(token)

    async def work(self, request: Json) -> Any:
        worker = self.service.worker(request)
        tenant.set("run")

        if request.get("until_empty"):
            return await result_of(worker.run(signals=False, until_empty=True))

        if self.adapter.is_async:
            running = self.on_loop(worker.run())
        else:
            running = ThreadPoolExecutor().submit(copy_context().run, worker.run)

        running.add_done_callback(exit_on_error)
        self.workers[running] = worker
        return None

    def stop(self) -> None:
        for worker in self.workers.values():
            worker.stop()
        for running in wait(self.workers).done:
            exit_on_error(running)
        os._exit(0)  # the servers and pools have threads that never end


def exit_on_error(running: Future[None]) -> None:
    if error := running.exception():
        traceback.print_exception(error)
        os._exit(1)


def main() -> None:
    driver = Driver(*sys.argv[1:])
    signal.signal(signal.SIGTERM, lambda *_: driver.stop())
    for line in sys.stdin.buffer:
        print(json.dumps(driver.reply(json.loads(line))), flush=True)
    driver.stop()


main()
