"""The queue requires a UTF-8 database."""

from collections.abc import Iterator
from typing import Any

import pytest
from django.core import checks
from django.core.management import CommandError, call_command
from django.db import connection, connections

from django_pgqueue import task
from django_pgqueue.backend import PgQueueBackend
from django_pgqueue.checks import check_database_encoding
from django_pgqueue.models import Job
from tests.support.concurrency import session

pytestmark = pytest.mark.django_db(databases=["default", "latin"], transaction=True)


@pytest.fixture(scope="module", autouse=True)
def latin_database(django_db_setup: None, django_db_blocker: Any) -> Iterator[None]:
    """Give the alias `latin` a database with the encoding LATIN1 and the queue's tables."""
    name = f"{connection.settings_dict['NAME']}_latin"

    def execute_autocommit(*statements: str) -> None:
        with session("latin") as server:
            server.autocommit = True
            for statement in statements:
                server.execute(statement)

    execute_autocommit(
        f"DROP DATABASE IF EXISTS {name} WITH (FORCE)",
        f"CREATE DATABASE {name} ENCODING 'LATIN1' TEMPLATE template0 LC_COLLATE 'C' LC_CTYPE 'C'",
    )
    connections.settings["latin"] = {**connections.settings["default"], "NAME": name}
    with django_db_blocker.unblock():
        call_command("migrate", "django_pgqueue", database="latin", verbosity=0)
    yield
    connections["latin"].close()
    del connections["latin"], connections.settings["latin"]
    execute_autocommit(f"DROP DATABASE {name} WITH (FORCE)")


@pytest.fixture
def latin(settings: Any) -> str:
    """Configure the queue to use the LATIN1 database."""
    backend = f"{PgQueueBackend.__module__}.{PgQueueBackend.__qualname__}"
    settings.TASKS = {"default": {"BACKEND": backend, "OPTIONS": {"DATABASE": "latin"}}}
    return "latin"


@task
def noop() -> None: ...


def test_worker_does_not_start_without_utf8(latin: str) -> None:
    noop.enqueue()
    with pytest.raises(CommandError, match="has the encoding LATIN1. The queue requires a UTF8 database"):
        call_command("runworker", "--batch", verbosity=0)
    assert Job.objects.using(latin).get().state == "ready"


def test_system_check_reports_non_utf8_database(latin: str, settings: Any) -> None:
    assert [
        message.id for message in checks.run_checks(databases=[latin]) if "pgqueue" in str(message.id)
    ] == ["django_pgqueue.E008"]
    (message,) = check_database_encoding(databases=[latin, "default"])
    assert message.level == checks.ERROR
    assert (
        "DATABASES['latin'], which holds the queue's jobs, has the encoding LATIN1, not UTF8" in message.msg
    )
    assert check_database_encoding(databases=["default"]) == check_database_encoding() == []
    settings.INSTALLED_APPS = [name for name in settings.INSTALLED_APPS if "pgqueue" not in name]
    assert check_database_encoding(databases=["default", latin]) == []
