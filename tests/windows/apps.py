from django.apps import AppConfig

from django_pgqueue.management import autoreload


class WindowsConfig(AppConfig):
    name = "tests.windows"

    def ready(self) -> None:
        # Wine reads files so slowly that --reload would wait a minute between scans of the checkout.
        autoreload.MAX_SCAN_FRACTION = 1
