"""`manage.py postbox_worker shop.billing.consumer`"""

from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.utils.module_loading import import_string

from postbox import Consumer, PostboxError


class Command(BaseCommand):
    help = "Runs a postbox consumer until SIGINT or SIGTERM."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("consumer", help="The dotted path of a Consumer, such as shop.billing.consumer.")
        parser.add_argument("--until-empty", action="store_true", help="Exit once no event is due.")

    def handle(self, *args: Any, **options: Any) -> None:
        consumer = _imported(options["consumer"])

        try:
            pause_reason = consumer.run(until_empty=options["until_empty"])
        except PostboxError as error:
            raise CommandError(str(error)) from error

        if pause_reason is not None:
            self.stdout.write(f"A handler has paused the consumer: {pause_reason}")


def _imported(path: str) -> Consumer[Any]:
    hint = "hint: name the module and the variable, as in shop.billing.consumer"
    try:
        consumer = import_string(path)
    except ImportError as error:
        message = f"cannot import {path}: {error}"
        raise CommandError(message if error.name == "postbox" else f"{message}; {hint}") from error

    if not isinstance(consumer, Consumer):
        raise CommandError(f"{path} is {type(consumer).__name__}, not postbox.Consumer; {hint}")
    return consumer
