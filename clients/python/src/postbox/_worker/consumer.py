"""The public classes `Consumer` and `AsyncConsumer`: workers whose defaults are safe in production."""

from contextlib import nullcontext
from dataclasses import replace
from datetime import timedelta
from typing import Any, TypeVar

from postbox._database import AsyncDatabase, Database
from postbox._declaration import RetryPolicy
from postbox._worker.api import POLL_INTERVAL, STATEMENT_TIMEOUT, WARN_AFTER, AsyncWorker, Worker
from postbox._worker.signals import stopping_on_signals

Tx = TypeVar("Tx")

# A few slow handlers then leave slots for the other aggregates.
_CONCURRENCY = 8
_TIMEOUT = timedelta(seconds=60)
# With the five seconds that follow it, this stays below the 30 seconds that Kubernetes allows.
_SHUTDOWN_TIMEOUT = timedelta(seconds=20)
# About a day, with the default backoff.
_ATTEMPTS_MAX = 300


class Consumer(Worker[Tx]):
    """Applies a consumer's events, each once and in order per aggregate.

        consumer = postbox.Consumer(postbox.psycopg.database(url), "billing")

        @consumer.on(OrderPlaced)
        def bill(tx: psycopg.Connection, order: OrderPlaced, event: postbox.ReceivedEvent) -> None:
            tx.execute("INSERT INTO invoices VALUES (%s, %s)", [order.id, order.total])

        consumer.run()

    It gets the event types that have a handler, and ignores all others. Run it in any number of processes.
    """

    def __init__(
        self,
        database: Database[Tx],
        consumer: str,
        *,
        retry: RetryPolicy | None = None,
        schema: str = "postbox",
        concurrency: int | None = None,
        batch: int = 1,
        poll_interval: timedelta = POLL_INTERVAL,
        listen: bool = True,
        own_session: bool = False,
        name: str | None = None,
        timeout: timedelta | None = _TIMEOUT,
        statement_timeout: timedelta = STATEMENT_TIMEOUT,
        warn_after: timedelta = WARN_AFTER,
        shutdown_timeout: timedelta | None = _SHUTDOWN_TIMEOUT,
    ) -> None:
        """The constructor does not connect. A consumer is a `Worker` that always has `strict` and `declare`.

        By default, 8 handlers run at once, or fewer if the consumer's share of its pool is smaller. A handler is
        cancelled after 60 seconds, or 20 seconds after a stop, and `None` removes either limit. An event gets 300
        attempts, which take about a day. `retry` replaces only the values that it sets.

        `Worker` describes the other options.
        """
        super().__init__(
            database,
            consumer,
            strict=True,
            declare=True,
            retry=_with_attempts(retry),
            schema=schema,
            concurrency=_CONCURRENCY if concurrency is None else concurrency,
            batch=batch,
            poll_interval=poll_interval,
            listen=listen,
            own_session=own_session,
            name=name,
            timeout=timeout,
            statement_timeout=statement_timeout,
            warn_after=warn_after,
            shutdown_timeout=shutdown_timeout,
        )
        self._settings = replace(self._settings, fits_pool=concurrency is None)

    def run(self, *, signals: bool = True, until_empty: bool = False) -> None:
        """Applies events until `stop` is called, or the process gets SIGTERM or SIGINT.

        While a consumer runs in the main thread, these signals stop all consumers, and the program's own signal
        handlers still run. With `signals=False`, this consumer takes no notice of signals.

        `Worker.run` describes the errors and `until_empty`.
        """
        with stopping_on_signals(self.stop, is_async=False) if signals else nullcontext():
            super().run(until_empty=until_empty)


class AsyncConsumer(AsyncWorker[Tx]):
    """`Consumer` for async drivers and handlers. Its transactions run as tasks, so a handler must not block."""

    def __init__(
        self,
        database: AsyncDatabase[Tx],
        consumer: str,
        *,
        retry: RetryPolicy | None = None,
        schema: str = "postbox",
        concurrency: int | None = None,
        batch: int = 1,
        poll_interval: timedelta = POLL_INTERVAL,
        listen: bool = True,
        own_session: bool = False,
        name: str | None = None,
        timeout: timedelta | None = _TIMEOUT,
        statement_timeout: timedelta = STATEMENT_TIMEOUT,
        warn_after: timedelta = WARN_AFTER,
        shutdown_timeout: timedelta | None = _SHUTDOWN_TIMEOUT,
    ) -> None:
        """See `Consumer`."""
        super().__init__(
            database,
            consumer,
            strict=True,
            declare=True,
            retry=_with_attempts(retry),
            schema=schema,
            concurrency=_CONCURRENCY if concurrency is None else concurrency,
            batch=batch,
            poll_interval=poll_interval,
            listen=listen,
            own_session=own_session,
            name=name,
            timeout=timeout,
            statement_timeout=statement_timeout,
            warn_after=warn_after,
            shutdown_timeout=shutdown_timeout,
        )
        self._settings = replace(self._settings, fits_pool=concurrency is None, outlasts_cancellation=True)

    async def run(self, *, signals: bool = True, until_empty: bool = False) -> None:
        """See `Consumer.run`. Cancelling it also lets the running handlers finish. Cancelling it again aborts them.

        If the program's main task is not waiting for the consumers, a signal has its usual effect after they stop.
        """
        with stopping_on_signals(self.stop, is_async=True) if signals else nullcontext():
            await super().run(until_empty=until_empty)


def is_consumer(worker: Worker[Any] | AsyncWorker[Any]) -> bool:
    return isinstance(worker, Consumer | AsyncConsumer)


def _with_attempts(retry: RetryPolicy | None) -> RetryPolicy:
    retry = retry or RetryPolicy()
    return replace(retry, attempts_max=_ATTEMPTS_MAX) if retry.attempts_max is None else retry
