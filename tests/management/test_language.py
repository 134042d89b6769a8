"""Commands that share text with the admin write English, even if LANGUAGE_CODE is not.

These tests replace the German catalog with one that translates every message into full-width letters.
"""

import re
from contextlib import suppress
from datetime import timedelta
from io import StringIO
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db.models.functions import Now
from django.utils import translation
from django.utils.translation import trans_real

from django_pgqueue import operations, task
from django_pgqueue.models import Failure, Job, Rejection, Schedule, Worker
from django_pgqueue.monitoring import overview
from django_pgqueue.monitoring.health import OldestDatabaseSnapshot
from tests.support.jobs import new_job, new_jobs
from tests.support.languages import FullwidthTranslations

FULL_WIDTH_LETTER = re.compile("[Ａ-ｚ]")


@pytest.fixture(autouse=True)
def german_project(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make German the default language of all threads."""
    settings.LANGUAGE_CODE = "de"
    monkeypatch.setitem(trans_real._translations, "de", FullwidthTranslations())
    assert FULL_WIDTH_LETTER.search(translation.gettext("ready"))


def assert_english(text: str) -> None:
    assert text
    assert not FULL_WIDTH_LETTER.search(text), text


@pytest.fixture
def sample_rows(transactional_db: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Create rows of every kind that the commands display."""
    mails, anna, task = "mails", "anna", "shop.tasks.send"
    for name, minutes_ago in (("alive", 0), ("gone", 9)):
        Worker.objects.create(
            id=name,
            host="",
            pid=1,
            concurrency=4,
            queues=["*"],
            excluded=[mails],
            seen_at=Now() - timedelta(minutes=minutes_ago),
            drain_requested_at=Now(),
        )
    hour_ago = Now() - timedelta(hours=1)
    new_jobs(3, queue=mails, task=task, enqueued_at=hour_ago, run_after=hour_ago)
    new_job(queue="news", task=task, state="scheduled", run_after=Now() + timedelta(days=300))
    new_job(queue="news", task=task, state="blocked", limit_key="key", limit_concurrency=1)
    new_job(task=task, state="running", lease_until=Now(), cancel_requested_at=Now(), generation=1)
    operations.pause_queue("letters", until=timedelta(hours=1), by=anna)
    failed = Job.objects.get(pk=new_job(task=task, state="failed"))
    Failure.objects.bulk_create(
        Failure(job=failed, generation=1, kind="error", task=task, exception_class="Gone") for _ in range(70)
    )
    Rejection.objects.create(
        job_id=987,
        generation=1,
        current_generation=2,
        worker="gone",
        action="complete",
        verdict="superseded",
    )
    for name, overrides in (
        ("nightly", {"enabled": False}),
        ("broken", {"rule": "61 * * * *", "error": "!"}),
    ):
        fields = {"task": task, "rule": "0 3 * * *", "time_zone": "UTC", "last_run_at": Now(), **overrides}
        Schedule.objects.create(name=name, **fields)
    snapshot = OldestDatabaseSnapshot(
        holder="session", name="42", since=None, transactions=7, all_sessions_visible=False
    )
    monkeypatch.setattr(overview, "_fetch_oldest_snapshot", lambda using: snapshot)


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    "args",
    [
        "pgqueue status --timeout 60",
        "pgqueue health --timeout 60",
        "pgqueue jobs list",
        "pgqueue queues pause letters",
        "pgqueue schedules list",
    ],
)
def test_command_output_is_not_translated(args: str, sample_rows: None) -> None:
    out = StringIO()
    with suppress(CommandError, SystemExit):
        call_command(*args.split(), stdout=out)
    assert_english(out.getvalue())


def test_job_history_output_is_not_translated(sample_rows: None) -> None:
    out = StringIO()
    call_command("pgqueue", "jobs", "explain", str(Job.objects.get(state="failed").pk), stdout=out)
    assert_english(out.getvalue())


@task
def get_active_language() -> str:
    return translation.get_language()


def test_worker_runs_jobs_in_the_project_language(transactional_db: None) -> None:
    result = get_active_language.enqueue()
    call_command("runworker", "--batch", verbosity=0)
    result.refresh()
    assert result.return_value == "de"
