"""Tests for pausing queues, setting their concurrency and reading their status."""

from datetime import datetime, timedelta

import psycopg
import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_pgqueue import operations
from django_pgqueue.constants import MAX_ACTOR
from django_pgqueue.models import Queue
from tests.integration.plans.explain import explain
from tests.support.jobs import new_job, new_jobs
from tests.support.logs import get_messages

pytestmark = pytest.mark.django_db(transaction=True)


def test_queue_is_paused_until_deadline_or_resume() -> None:
    new_jobs(3, queue="emails")
    new_job(queue="emails", state="scheduled")
    status = operations.pause_queue("emails", until=timedelta(hours=1), by="anna" * 100)
    assert (status.is_paused, status.ready, status.scheduled) == (True, 3, 1)
    assert status.resume_at is not None and status.paused_at is not None
    assert status.resume_at - status.paused_at == timedelta(hours=1)
    assert len(status.paused_by) <= MAX_ACTOR
    assert operations.pause_queue("emails").resume_at is None
    assert not operations.resume_queue("emails").is_paused


@pytest.mark.parametrize("until", [datetime(2020, 1, 1), timedelta(0)])
def test_pause_that_has_already_ended_changes_nothing(until):
    assert not operations.pause_queue("emails", until=until).is_paused
    operations.pause_queue("emails", by="anna")
    status = operations.pause_queue("emails", until=until, by="ben")
    assert (status.is_paused, status.resume_at, status.paused_by) == (True, None, "anna")


def test_global_pause_and_queue_pause_are_independent() -> None:
    operations.pause_queue("emails")
    operations.pause_queue("*")
    assert operations.resume_queue("emails").is_paused  # The global pause still applies.
    operations.pause_queue("emails")
    assert not operations.resume_queue("*").is_paused
    paused = {status.name: status.is_paused for status in operations.queue_status()}
    assert paused["emails"] and not paused["default"]


def test_status_lists_queues_that_are_configured_paused_or_have_jobs() -> None:
    new_job(queue="with a job")
    operations.pause_queue("paused, 100%")
    operations.pause_queue("resumed")
    operations.resume_queue("resumed")
    known_by_name = {status.name: status.is_known for status in operations.queue_status()}
    assert known_by_name["with a job"] and known_by_name["default"]
    assert known_by_name["paused, 100%"] is False  # The name may be a typo.
    assert "resumed" not in known_by_name
    assert Queue.objects.filter(pk="resumed").exists()  # The row is kept for its admin history.


def test_blocked_count_includes_jobs_waiting_for_limits_or_prerequisites() -> None:
    new_job(queue="emails", state="blocked", limit_key="key")
    new_job(queue="emails", state="blocked", awaits_prerequisites=True)
    new_job(queue="emails", state="blocked", awaits_prerequisites=True, limit_key="key")
    assert operations.queue_status(["emails"])[0].blocked == 3
    with CaptureQueriesContext(connection) as queries:
        operations.queue_status(["emails"])
    (statement,) = (query["sql"] for query in queries if "COUNT(*)" in query["sql"])
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET LOCAL enable_seqscan = off")
        plan = explain(lambda: cursor.execute(statement), using="default")
    assert {"pgqueue_job_blocked", "pgqueue_job_awaits_prereqs"} <= plan.indexes


@pytest.mark.parametrize(
    ("name", "error", "message"),
    [
        ("", TypeError, "non-empty str"),
        (None, TypeError, "got None"),
        ("mail*", ValueError, "no wildcards"),
        ("x" * 101, ValueError, "at most 100"),
        ("nul\x00", ValueError, "no null bytes"),
    ],
)
def test_invalid_queue_name_raises(name: str, error: type[Exception], message: str) -> None:
    for operation in (
        operations.pause_queue,
        operations.resume_queue,
        lambda queue: operations.set_queue_concurrency(queue, 1),
    ):
        with pytest.raises(error, match=message):
            operation(name)
    assert not Queue.objects.exists()


def test_invalid_concurrency_or_resume_time_raises() -> None:
    for number, message in ((0, "pause the queue"), (-1, "between 1 and"), (2**31, "between 1 and")):
        with pytest.raises(ValueError, match=message):
            operations.set_queue_concurrency("reports", number)
    for wrong in (True, "2"):
        with pytest.raises(TypeError, match="an integer"):
            operations.set_queue_concurrency("reports", wrong)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="for one queue"):
        operations.set_queue_concurrency("*", 1)
    with pytest.raises(TypeError, match="until must be a datetime or a timedelta, not 3600"):
        operations.pause_queue("reports", until=3600)  # type: ignore[arg-type]


def test_queue_concurrency_can_be_set_and_removed() -> None:
    for concurrency in (3, None):
        operations.set_queue_concurrency("reports", concurrency)
        assert operations.queue_status(["reports"])[0].concurrency == concurrency


def test_pause_notifies_workers(database_url: str) -> None:
    with psycopg.connect(database_url, autocommit=True) as listener:
        listener.execute("LISTEN django_pgqueue_queue_changed")
        operations.pause_queue("emails")
        assert [each.channel for each in listener.notifies(timeout=60, stop_after=1)] == [
            "django_pgqueue_queue_changed"
        ]


def test_restricting_unknown_queue_takes_effect_with_warning(caplog) -> None:
    assert operations.pause_queue("receipt").is_paused
    assert operations.set_queue_concurrency("receipt", 2).concurrency == 2
    first, second = get_messages(caplog, "unknown_queue")
    assert first == second
    assert "'receipt'" in first and "'receipts'" in first


def test_restricting_known_queue_or_lifting_restriction_does_not_warn(caplog, settings) -> None:
    new_job(queue="unlisted")
    for queue in ("receipts", "unlisted", "*"):
        operations.pause_queue(queue)
    operations.resume_queue("receipt")
    operations.set_queue_concurrency("receipt", None)
    settings.TASKS = {**settings.TASKS, "any": {**settings.TASKS["default"], "QUEUES": []}}
    operations.pause_queue("receipt")
    assert get_messages(caplog, "unknown_queue") == []
