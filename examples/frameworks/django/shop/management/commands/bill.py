from django.core.management.base import BaseCommand

from shop.billing import worker


class Command(BaseCommand):
    help = "Bills placed orders until SIGINT or SIGTERM."

    def handle(self, *args: object, **options: object) -> None:
        worker.run(signals=True)
