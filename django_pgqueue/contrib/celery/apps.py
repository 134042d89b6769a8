"""The Django application configuration, which connects Celery to the queue."""

from importlib.util import find_spec

from django.apps import AppConfig, apps
from django.core import checks
from django.core.exceptions import ImproperlyConfigured


class CeleryConfig(AppConfig):
    """The Django application configuration for running Celery's tasks on the queue."""

    name = "django_pgqueue.contrib.celery"
    label = "django_pgqueue_celery"

    def ready(self) -> None:
        """Register the task provider, the signal receivers and the system checks."""
        if find_spec("celery") is None:
            raise ImproperlyConfigured(
                f"{self.name} requires Celery: pip install 'django-pgqueue-leases[celery]'"
            )
        if not apps.is_installed("django_pgqueue"):
            raise ImproperlyConfigured(f"{self.name} requires 'django_pgqueue' in INSTALLED_APPS.")
        from ...tasks.registry import task_providers
        from . import arguments, internals, lifecycle, publishing
        from .checks import check_celery_settings
        from .conf import PREFIX, TRANSPORT_PATH, URL_SCHEME
        from .provider import CeleryTaskProvider

        task_providers[PREFIX] = CeleryTaskProvider()
        internals.register_url_scheme(URL_SCHEME, TRANSPORT_PATH)
        arguments.connect_receivers()
        lifecycle.connect_receivers()
        publishing.replace_connections_after_fork()
        checks.register(check_celery_settings)
