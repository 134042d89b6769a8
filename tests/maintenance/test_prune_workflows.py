"""A cancelled step is kept for as long as a retry of an earlier job could restore it."""

from __future__ import annotations

from datetime import timedelta

import pytest
from django.db.models.functions import Now

from django_pgqueue import JobContext, chain, group, operations, task
from django_pgqueue.maintenance.prune import JobPruner, RetentionRule, count_prunable_jobs
from django_pgqueue.models import Job, Prerequisite
from django_pgqueue.testing import run_jobs
from tests.policies.workflow_steps import add, states
from tests.support.concurrency import session
from tests.support.pruning import DAY, prune_until_done

pytestmark = pytest.mark.django_db(transaction=True)

RULES = [
    RetentionRule("", "*", "done", DAY),
    RetentionRule("", "*", "failed", 30 * DAY),
    RetentionRule("", "*", "cancelled", 14 * DAY),
    RetentionRule("", "*", "live", DAY),
]


@task(takes_context=True, max_attempts=1)
def fail_once(context: JobContext) -> int:
    if context.generation == 1:
        raise ConnectionError
    return 1


@pytest.fixture(params=[1, 2, 2000])
def page(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> int:
    monkeypatch.setattr("django_pgqueue.maintenance.prune.PREVIEW_PAGE", request.param)
    return request.param


def age_jobs(age: timedelta) -> None:
    Job.objects.update(enqueued_at=Now() - age, finished_at=Now() - age)


def prune(page: int) -> int:
    """Run one scan, and check that a dry run predicts it."""
    predicted = count_prunable_jobs(RULES, using="default").total()
    assert prune_until_done(JobPruner(using="default", rules=RULES, page=page)) == predicted
    return predicted


def test_late_retry_resumes_the_workflow(page: int) -> None:
    results = chain(fail_once.s(), group(add.s(1), add.s(2)), add.s(3), add.s(4)).enqueue()
    run_jobs()
    age_jobs(20 * DAY)
    assert prune(page) == 0
    assert operations.retry(results[0])
    run_jobs()
    assert results.last.return_value == 12


def test_cancelled_steps_are_pruned_in_the_same_scan_as_the_failed_job(page: int) -> None:
    chain(fail_once.s(), *(add.s(number) for number in range(5))).enqueue()
    run_jobs()
    age_jobs(31 * DAY)
    assert prune(page) == 6
    assert not Prerequisite.objects.exists()


def test_steps_that_no_retry_would_restore_have_their_own_retention(page: int) -> None:
    cancelled = chain(fail_once.s(), add.s(1), add.s(2)).enqueue()
    assert operations.cancel(cancelled[1])
    orphaned = chain(fail_once.s(), add.s(1), add.s(2)).enqueue()
    run_jobs()
    assert operations.delete(orphaned[0])
    age_jobs(20 * DAY)
    assert prune(page) == 4
    assert states() == ["failed"]


def test_steps_are_kept_while_a_retry_has_locked_the_failed_job(page: int) -> None:
    ids = chain(fail_once.s(), add.s(1), add.s(2)).enqueue().ids
    run_jobs()
    age_jobs(31 * DAY)
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [ids[0]])
        assert prune_until_done(JobPruner(using="default", rules=RULES, page=page)) == 0
