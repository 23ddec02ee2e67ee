"""Events that come from Kafka."""

import os
import sys
import time

from confluent_kafka import Consumer


def consume(apply, topic="order", group="billing", **settings):
    """Calls apply(headers, payload) for each event, for ever. What fails is tried again, and the next one waits for it."""
    settings = {
        "bootstrap.servers": os.environ.get("KAFKA", "localhost:9092"),
        "group.id": os.environ.get("GROUP", group),
        "auto.offset.reset": "earliest",
        "enable.auto.commit": False,
        "session.timeout.ms": 6000,  # for so long after a crash nobody has the events of the dead process
    } | settings
    consumer = Consumer(settings)
    consumer.subscribe([os.environ.get("TOPIC", topic)])
    while True:
        message = consumer.poll(1)
        if message is None:
            continue
        if message.error():
            print("kafka:", message.error(), file=sys.stderr)
            continue
        headers, pause = {}, 1
        while True:
            try:
                headers = {name: (value or b"").decode(errors="replace") for name, value in message.headers() or []}
                apply(headers, message.value())
                break
            except Exception as error:
                print(f"event {headers.get('event_id')} again in {pause} s: {error!r}", file=sys.stderr)
                time.sleep(pause)
                pause = min(2 * pause, 60)
        consumer.commit(message)  # not waited for: if it is lost, the event comes again
