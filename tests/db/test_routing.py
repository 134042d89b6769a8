"""Tests for selecting the queue's database alias."""

import pytest

from django_pgqueue.db.routing import get_queue_database

BACKEND = "django_pgqueue.backend.PgQueueBackend"


class OtherDatabaseRouter:
    def db_for_write(self, model, **hints):
        return "other" if model._meta.app_label == "django_pgqueue" else None


def backend(**options):
    return {"BACKEND": BACKEND, "OPTIONS": options}


@pytest.mark.parametrize(
    ("tasks", "routers", "expected"),
    [
        ({"default": backend()}, [], "default"),
        ({"default": backend()}, [OtherDatabaseRouter()], "other"),
        ({"default": backend(DATABASE="other")}, [], "other"),
        ({"default": backend(DATABASE="default")}, [OtherDatabaseRouter()], "default"),
        ({"default": backend(), "more": backend(DATABASE="other")}, [], "default"),
        ({"a": backend(DATABASE="other"), "b": backend(DATABASE="other")}, [], "other"),
        ({"default": {"BACKEND": "django.tasks.backends.dummy.DummyBackend"}}, [], "default"),
    ],
)
def test_queue_database_follows_backend_option_or_routers(settings, tasks, routers, expected):
    """The DATABASE option applies if all backends agree on it. Otherwise the routers decide."""
    settings.TASKS = tasks
    settings.DATABASE_ROUTERS = routers
    assert get_queue_database() == expected
    assert get_queue_database("default") == "default"
