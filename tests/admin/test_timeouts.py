"""Tests for admin pages whose queries time out."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import psycopg
import pytest
from django.contrib.admin.models import LogEntry
from django.db import connection, connections
from django.test import Client

from django_pgqueue.admin import timeouts
from django_pgqueue.constants import State
from django_pgqueue.models import Job
from django_pgqueue.operations import transitions
from tests.admin.helpers import get_page_text
from tests.databases.shards import ALIASES, ROUTERS, build_tasks_setting

pytestmark = pytest.mark.compat

APP = "/admin/django_pgqueue/"
SELECT_ALL = {"action": "retry_jobs", "index": 0, "select_across": "1", "_selected_action": 1}


@contextmanager
def lock_tables(*names: str, using: str = "default") -> Iterator[None]:
    """Lock the tables from another connection, and shorten the timeout."""
    with (
        psycopg.connect(**connections[using].get_connection_params()) as session,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setattr(timeouts, "STATEMENT_TIMEOUT", timedelta(milliseconds=100))
        for name in names:
            session.execute(f"LOCK django_pgqueue_{name}")
        yield


@contextmanager
def time_out(*parts: str) -> Iterator[list[str]]:
    """Make PostgreSQL time out on the statements that contain all the parts, and collect those statements."""
    statements: list[str] = []

    def wrapper(execute: Any, sql: str, params: Any, many: bool, context: Any) -> Any:
        if not all(part in f"{sql} {params}" for part in parts):
            return execute(sql, params, many, context)
        statements.append(sql)
        assert get_timeout() != "0"
        execute("SET LOCAL statement_timeout = 10", None, many, context)
        return execute("SELECT pg_sleep(60)", None, many, context)

    with connection.execute_wrapper(wrapper):
        yield statements


def get_timeout() -> Any:
    return connection.connection.execute("SHOW statement_timeout").fetchone()[0]


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("atomic", [False, True])
def test_pages_of_locked_tables_say_that_they_timed_out(
    superuser_client: Client, monkeypatch: pytest.MonkeyPatch, atomic: bool
) -> None:
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", atomic)
    models = ("job", "failure", "rejection", "worker", "schedule", "limitstate", "queue")
    pages = [f"{model}/{page}" for model in models for page in ("", "1/change/")]
    with lock_tables(*models):
        for page in (*pages, "job/1/delete/", "job/1/history/", "job/1/download/payload/", "failure/groups/"):
            response = superuser_client.get(APP + page)
            assert response.status_code == 200 and "timed out" in get_page_text(response), page
            assert " 0 " not in get_page_text(response), page
        for page in ("job/", "job/1/retry/", "job/1/delete/", "queue/q/change/", "failure/groups/retry/"):
            assert "check its result" in get_page_text(superuser_client.post(APP + page, SELECT_ALL)), page
    assert get_timeout() == "0"


@pytest.mark.slow
@pytest.mark.django_db(transaction=True, databases=ALIASES)
def test_timeout_applies_to_the_selected_database(superuser_client: Client, settings: Any) -> None:
    settings.TASKS, settings.DATABASE_ROUTERS = build_tasks_setting(), ROUTERS
    with lock_tables("job", using="other"):
        for send in (superuser_client.get, superuser_client.post):
            assert "To narrow it" in get_page_text(send(f"{APP}job/?database=other"))


def test_query_in_a_template_has_the_timeout(superuser_client: Client) -> None:
    with time_out("SELECT COUNT", "rejection", "created_at"):
        assert "rejected completions: unknown" in get_page_text(superuser_client.get(f"{APP}job/"))


def test_count_that_times_out_is_unknown_and_pages_still_work(
    superuser_client: Client, insert_jobs: Callable[..., None]
) -> None:
    insert_jobs(120, "done")
    insert_jobs(2, "failed")
    with time_out("SELECT COUNT(*) FROM (", repr(State.DONE)) as statements:
        page = superuser_client.get(f"{APP}job/?state=done&p=2")
    text = get_page_text(page)
    assert "Done unknown Failed 2" in text and "1 2 3 unknown number of jobs" in text
    assert "101 results" not in text and "101 jobs" not in text and "101 selected" not in text
    assert len(page.context["cl"].result_list) == 50 and len(statements) == 1


def test_list_that_times_out_says_how_to_narrow_it(superuser_client: Client) -> None:
    with time_out("shop.rare") as statements:
        text = get_page_text(superuser_client.get(f"{APP}job/?task=shop.rare"))
    assert "To narrow it" in text and "Failed unknown" in text
    assert "0 jobs" not in text and "0 results" not in text
    assert len(statements) == 2  # The tabs give up together.


@pytest.mark.parametrize("statement", ["LIMIT 51", "LIMIT 50001"])
def test_select_all_is_refused_after_a_timeout(
    superuser_client: Client, insert_jobs: Callable[..., None], statement: str
) -> None:
    insert_jobs(2)
    with time_out(statement):
        page = superuser_client.post(f"{APP}job/", {**SELECT_ALL, "post": "yes"}, follow=True)
    assert "No jobs were changed" in get_page_text(page)
    assert Job.objects.filter(state="failed").count() == 2


@pytest.mark.django_db(transaction=True)
def test_action_commits_each_batch(
    superuser_client: Client, insert_jobs: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transitions, "BATCH_SIZE", 2)
    insert_jobs(6)
    transaction_ids = set()
    apply_operation = transitions.JobOperation.apply

    def record_transaction(*args: Any, **kwargs: Any) -> Any:
        transaction_ids.add(connection.connection.execute("SELECT txid_current()").fetchone())
        return apply_operation(*args, **kwargs)

    monkeypatch.setattr(transitions.JobOperation, "apply", record_transaction)
    superuser_client.post(f"{APP}job/", {**SELECT_ALL, "post": "yes"})
    assert Job.objects.filter(state="ready").count() == 6 and len(transaction_ids) == 3


@pytest.mark.django_db(transaction=True)
def test_action_that_times_out_midway_logs_the_changed_jobs(
    superuser_client: Client, make_job: Callable[..., Job], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transitions, "BATCH_SIZE", 1)
    first, second = make_job("failed", generation=7), make_job("failed", generation=8)
    with time_out("WITH held AS", "'generations': [8]"):
        page = superuser_client.post(f"{APP}job/", {**SELECT_ALL, "post": "yes"})
    assert "check its result" in get_page_text(page)
    assert Job.objects.get(state="failed") == second
    assert list(LogEntry.objects.values_list("object_id", "change_message")) == [(str(first.pk), "Retry")]
