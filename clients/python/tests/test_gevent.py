"""Blocking workers in a process that gevent has patched."""

import json
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest

from conftest import DEADLINE_S, Queue, counts, django_database, with_driver

APP = Path(__file__).with_name("gevent_app.py")


@pytest.mark.parametrize("adapter", ["django", "psycopg", "sqlalchemy"])
def test_two_workers_run_beside_the_application(adapter: str, db: psycopg.Connection, url: str) -> None:
    queues = [Queue(db), Queue(db)]
    for queue in queues * 3:
        queue.send()

    adapter_url = with_driver(url, "psycopg") if adapter == "sqlalchemy" else url
    command = [sys.executable, APP, adapter, adapter_url, json.dumps(django_database(url))]
    command += [queue.name for queue in queues]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=2 * DEADLINE_S)

    assert ended.returncode == 0, ended.stderr
    assert counts(db) == (4, 0), ended.stderr
    assert ended.stderr.count("ValueError: the card has expired; the event is dead") == 2
    assert ["the card has expired" in queue.is_dead()[0] for queue in queues] == [True, True]
