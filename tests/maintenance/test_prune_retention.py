"""Tests for building retention rules from the backend options."""

from datetime import timedelta
from typing import Any

import pytest
from django.db.models.functions import Now

from django_pgqueue.conf import Options
from django_pgqueue.maintenance.prune import (
    MIN_RETENTION,
    JobPruner,
    get_all_retention_rules,
    get_retention_rules,
)
from django_pgqueue.maintenance.prune_history import get_history_retention_period
from django_pgqueue.models import Job
from testproject import consumer
from tests.support.jobs import claim_one, new_job
from tests.support.pruning import DAY, get_remaining_job_ids, insert_finished_jobs, prune_until_done


def test_job_history_is_kept_as_long_as_failed_jobs() -> None:
    assert get_history_retention_period(get_retention_rules(Options())) == 14 * DAY
    assert (
        get_history_retention_period(get_retention_rules(Options(keep_failed={"emails": DAY, "*": 3 * DAY})))
        == 3 * DAY
    )
    assert get_history_retention_period(get_retention_rules(Options(keep_failed={"audit": None}))) is None


@pytest.mark.django_db(transaction=True)
def test_each_job_uses_retention_of_its_backend(settings: Any) -> None:
    backend = {**settings.TASKS["default"], "OPTIONS": {}}
    settings.TASKS = {
        "default": backend,
        "reports": {**backend, "QUEUES": ["big"], "OPTIONS": {"KEEP_DONE": 90 * DAY}},
    }
    ids = insert_finished_jobs("done", 2 * DAY, 4)
    for job_id, alias in zip(ids, ["default", "reports", "gone", ""], strict=True):
        Job.objects.filter(pk=job_id).update(backend=alias)
    rules = get_all_retention_rules(Options(), "default", lease=timedelta(0))
    assert prune_until_done(JobPruner(using="default", rules=rules)) == 3
    assert get_remaining_job_ids() == {ids[1]}


@pytest.mark.django_db(transaction=True)
def test_finished_job_is_kept_for_at_least_one_lease_duration() -> None:
    """`result.wait()` and workers that lost a commit response still need to read the row."""
    options = Options(keep_done=timedelta(0), keep_failed=timedelta(0), keep_cancelled=timedelta(0))
    rules = get_all_retention_rules(options, "default", lease=timedelta(seconds=45))
    assert {rule.keep for rule in rules if not rule.backend} == {timedelta(seconds=45)}
    assert (
        min(rule.keep for rule in get_all_retention_rules(options, "default", lease=timedelta(0)))
        >= MIN_RETENTION
    )

    job_id = new_job()
    lease = claim_one()
    assert consumer.complete(lease) == "accepted"
    job_pruner = JobPruner(using="default", rules=rules)
    assert prune_until_done(job_pruner) == 0
    assert consumer.complete(lease) == "already_accepted"
    Job.objects.filter(pk=job_id).update(finished_at=Now() - timedelta(seconds=46))
    assert prune_until_done(job_pruner) == 1
