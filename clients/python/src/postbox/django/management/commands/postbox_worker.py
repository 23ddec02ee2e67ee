"""`manage.py postbox_worker shop.billing.consumer`"""

import threading
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.utils.module_loading import import_string

from postbox import PostboxError, Worker


class Command(BaseCommand):
    help = "Runs a postbox consumer or worker until SIGINT or SIGTERM."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("worker", help="The dotted path of a Consumer or Worker, such as shop.billing.consumer.")
        parser.add_argument("--until-empty", action="store_true", help="Exit once no event is due.")

    def handle(self, *args: Any, **options: Any) -> None:
        worker = _imported(options["worker"])
        is_main = threading.current_thread() is threading.main_thread()

        try:
            worker.run(signals=is_main, until_empty=options["until_empty"])
        except PostboxError as error:
            raise CommandError(str(error)) from error


def _imported(path: str) -> Worker[Any]:
    hint = "hint: name the module and the variable, as in shop.billing.consumer"
    try:
        worker = import_string(path)
    except ImportError as error:
        raise CommandError(f"cannot import {path}: {error}; {hint}") from error

    if not isinstance(worker, Worker):
        raise CommandError(f"{path} is {type(worker).__name__}, not postbox.Worker or postbox.Consumer; {hint}")
    return worker
