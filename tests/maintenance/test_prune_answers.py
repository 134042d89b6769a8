"""How long an answer is kept."""

from datetime import timedelta

import pytest
from django.db import connection
from django.db.models.functions import Now
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from django_pgqueue.conf import Options
from django_pgqueue.maintenance.prune import get_retention_rules
from django_pgqueue.maintenance.prune_history import build_history_pruners
from django_pgqueue.models import Answer, Job
from tests.support.jobs import new_job
from tests.support.pruning import DAY, prune_until_done

pytestmark = pytest.mark.django_db

HOUR = timedelta(hours=1)


def build_pruner(keep_failed=14 * DAY):
    return build_history_pruners(get_retention_rules(Options(keep_failed=keep_failed)), using="default")[-1]


def add_answer(key="paid", ago=30 * DAY, **columns) -> None:
    Answer.objects.create(key=key, created_at=Now() - ago, sent_at=Now() - ago, **columns)


def add_job(ago, **columns) -> int:
    job_id = new_job()
    lease_until = Now() if columns["state"] == "running" else None
    Job.objects.filter(pk=job_id).update(enqueued_at=Now() - ago, lease_until=lease_until, **columns)
    return job_id


def is_pruned() -> bool:
    predicted, deleted = build_pruner().count(), prune_until_done(build_pruner())
    assert predicted == deleted
    return deleted == 1


@pytest.mark.parametrize(
    "columns",
    [
        *({"state": state} for state in ("scheduled", "ready", "running", "failed", "cancelled")),
        {"state": "blocked", "limit_key": "key", "limit_concurrency": 1},
        {"state": "blocked", "awaits_prerequisites": True},
    ],
)
def test_unclaimed_answer_stays_while_a_job_could_accept_it(columns) -> None:
    add_answer()
    add_job(30 * DAY - 0.9 * HOUR, **columns)
    assert not is_pruned()
    Job.objects.update(enqueued_at=Now() - (30 * DAY - 1.1 * HOUR))
    assert is_pruned()


def test_done_job_keeps_an_unclaimed_answer_only_for_its_workflow() -> None:
    add_answer()
    first = add_job(31 * DAY, state="done")
    step = add_job(DAY, state="scheduled", workflow_id=first)
    assert not is_pruned()
    Job.objects.filter(pk=step).update(workflow_id=None)
    assert is_pruned()


def test_retry_in_a_new_job_keeps_an_unclaimed_answer() -> None:
    add_answer()
    payload = {"first_enqueued_at": (timezone.now() - 31 * DAY).isoformat()}
    add_job(DAY, state="scheduled", payload=payload, headers={"external_attempt": 2})
    assert not is_pruned()


def test_answer_outlasts_a_short_retention_while_a_new_job_could_accept_it() -> None:
    add_answer(ago=HOUR / 2)
    assert prune_until_done(build_pruner(timedelta(minutes=1))) == 0


def test_queue_that_keeps_its_failed_jobs_does_not_keep_other_answers() -> None:
    add_answer("pruned", job_id=-1)
    add_answer("kept", job_id=add_job(31 * DAY, state="failed", queue="audit"))
    prune_until_done(build_pruner({"audit": None, "*": 14 * DAY}))
    assert Answer.objects.get().key == "kept"


def test_scan_continues_soon_after_a_page_of_kept_answers() -> None:
    add_answer("kept", job_id=add_job(31 * DAY, state="failed"))
    add_answer("pruned", job_id=-1)
    pruner = build_pruner()
    pruner.page = 1
    assert (pruner.run_once(), pruner.get_seconds_until_next_run()) == (0, 2)
    assert (prune_until_done(pruner), pruner.get_seconds_until_next_run()) == (1, None)


def test_scan_reads_the_jobs_that_are_not_done_once() -> None:
    job_id = add_job(40 * DAY, state="failed")
    for key in "abc":
        add_answer(key)
    pruner = build_pruner()
    pruner.page = 1
    with CaptureQueriesContext(connection) as queries:
        assert prune_until_done(pruner) == 0
    assert sum("WITH undone" in query["sql"] for query in queries) == 1
    Job.objects.filter(pk=job_id).delete()
    assert prune_until_done(pruner) == 3
