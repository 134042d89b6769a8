"""A database that is not UTF8: no outcome is lost for a character that it does not have."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest
from django.core import checks
from django.core.management import call_command
from django.db import connection, connections

from django_pgqueue import JobContext, consumer, task
from django_pgqueue.backend import PgQueueBackend
from django_pgqueue.checks import check_encoding
from django_pgqueue.compat import TaskResultStatus
from django_pgqueue.jobs import claim
from django_pgqueue.models import Event, Failure, Job
from django_pgqueue.operations import transitions
from tests.support.tools import session

TEXT = "é … 🙂"
MARKED = r"é \u2026 \U0001f642"
MARKED_IN_JSON = "é &#8230; &#128578;"


pytestmark = pytest.mark.django_db(databases=["default", "latin"], transaction=True)


@pytest.fixture(scope="module", autouse=True)
def latin_database(django_db_setup: None, django_db_blocker: Any) -> Iterator[None]:
    """Give the alias `latin` a database with the encoding LATIN1 and the queue's tables."""
    name = f"{connection.settings_dict['NAME']}_latin"

    def on_the_server(*statements: str) -> None:
        with session("latin") as server:
            server.autocommit = True
            for statement in statements:
                server.execute(statement)

    on_the_server(
        f"DROP DATABASE IF EXISTS {name} WITH (FORCE)",
        f"CREATE DATABASE {name} ENCODING 'LATIN1' TEMPLATE template0 LC_COLLATE 'C' LC_CTYPE 'C'",
    )
    connections.settings["latin"] = {**connections.settings["default"], "NAME": name}
    with django_db_blocker.unblock():
        call_command("migrate", "django_pgqueue", database="latin", verbosity=0)
    yield
    connections["latin"].close()
    del connections["latin"], connections.settings["latin"]
    on_the_server(f"DROP DATABASE {name} WITH (FORCE)")


@pytest.fixture
def latin(settings: Any) -> str:
    """Let the queue keep its jobs there."""
    backend = f"{PgQueueBackend.__module__}.{PgQueueBackend.__qualname__}"
    settings.TASKS = {"default": {"BACKEND": backend, "OPTIONS": {"DATABASE": "latin"}}}
    return "latin"


@task(max_attempts=3)
def fail_with(text: str) -> None:
    raise ValueError(text.encode().decode("unicode_escape"))


@task
def give() -> dict[str, str]:
    return {TEXT: TEXT}


@task(takes_context=True)
def once(context: JobContext) -> Any:
    return context.once("an effect", lambda: TEXT)


def run_worker() -> None:
    call_command("runworker", "--batch", verbosity=0)


def test_an_error_keeps_its_text_and_its_retry(latin: str) -> None:
    """Report 214."""
    result = fail_with.enqueue(ascii(TEXT)[1:-1])
    run_worker()
    job = Job.objects.using(latin).get()
    assert (job.state, job.attempts) == ("scheduled", 1)
    failure = Failure.objects.using(latin).get()
    assert (failure.exception_class, failure.message) == ("builtins.ValueError", MARKED)
    assert fail_with.get_result(result.id).errors[0].traceback.endswith(f"ValueError: {MARKED}\n")


def test_a_consumer_of_ones_own_can_end_a_job_with_any_text(latin: str) -> None:
    give.enqueue()
    (lease,) = claim.claim(worker="w-1")
    assert consumer.fail(lease, ValueError(TEXT), delay=timedelta(0)) == "accepted"
    (lease,) = claim.claim(worker="w-1")
    assert consumer.complete(lease, TEXT) == "accepted"
    assert Job.objects.using(latin).get().result == MARKED_IN_JSON


@pytest.mark.parametrize("returning", [give, once])
def test_a_result_is_kept_with_marks(latin: str, returning: Any) -> None:
    """The job has done its work: to fail it would have somebody do it again."""
    result = returning.enqueue()
    run_worker()
    result.refresh()
    assert result.status == TaskResultStatus.SUCCESSFUL
    assert result.return_value in ({MARKED_IN_JSON: MARKED_IN_JSON}, MARKED_IN_JSON)


def test_an_operator_of_any_name_can_change_a_job(latin: str) -> None:
    job_id = int(give.enqueue().id)
    assert transitions.cancel(job_id, by=TEXT).accepted
    assert [event.by for event in Event.objects.using(latin)] == [MARKED]


def test_a_check_of_the_database_wants_utf8(latin: str, settings: Any) -> None:
    assert [
        message.id for message in checks.run_checks(databases=[latin]) if "pgqueue" in str(message.id)
    ] == ["django_pgqueue.W008"]
    (message,) = check_encoding(databases=[latin, "default"])
    assert (
        "DATABASES['latin'], which holds the queue's jobs, has the encoding LATIN1, not UTF8" in message.msg
    )
    assert check_encoding(databases=["default"]) == check_encoding() == []
    settings.INSTALLED_APPS = [name for name in settings.INSTALLED_APPS if "pgqueue" not in name]
    assert check_encoding(databases=["default", latin]) == []
