"""Tests for the autoscaling metric and the equivalent SQL query in the documentation."""

import re
from datetime import timedelta
from unittest.mock import patch

import pytest
from django.db.models.functions import Now
from django.test import RequestFactory

from django_pgqueue import operations
from django_pgqueue.db.sql import fetch_all
from django_pgqueue.models import Job, LimitState, Prerequisite, Schedule
from django_pgqueue.views import MetricsView
from tests.project.docs.blocks import ROOT
from tests.support.jobs import claim_one, new_job, new_jobs

pytestmark = pytest.mark.django_db
HOUR = timedelta(hours=1)


def get_demand():
    """Return the metric's nonzero values by queue, after checking that the documented query returns their sum."""
    request = RequestFactory().get("/", headers={"authorization": "Bearer secret"})
    with patch.object(MetricsView, "_cache", {}):
        text = MetricsView.as_view(token="secret")(request).content.decode()
    demand = {queue: int(count) for queue, count in re.findall(r'pgqueue_demand{queue="(.*)"} (\d+)', text)}
    assert "" in demand  # Autoscalers treat a missing metric as an error.
    assert fetch_all((ROOT / "docs/demand.sql").read_text(), None, "default") == [(sum(demand.values()),)]
    return {queue: count for queue, count in demand.items() if count}


def test_demand_for_workers_is_capped_by_queue_concurrency():
    new_job()
    new_job(state="done")
    for offset in (HOUR, -HOUR):
        new_job(state="running", lease_until=Now() + offset)
        new_job(state="scheduled", run_after=Now() + offset)
    assert get_demand() == {"default": 4}
    operations.set_queue_concurrency("default", 3)
    assert get_demand() == {"default": 3}


def test_only_due_or_new_schedules_add_to_demand_for_workers():
    for name, next_run_at in {"due": Now() - HOUR, "new": None, "later": Now() + HOUR}.items():
        Schedule.objects.create(name=name, task="t", rule="0 3 * * *", next_run_at=next_run_at)
    Schedule.objects.create(name="disabled", task="t", rule="0 3 * * *", enabled=False)
    assert get_demand() == {"": 2}


def test_paused_queues_add_no_demand_for_workers():
    for queue in ("a", "b"):
        new_job(queue=queue)
        Schedule.objects.create(name=queue, task="t", rule="0 3 * * *", queue=queue)
    operations.pause_queue("a")
    assert get_demand() == {"b": 1, "": 1}
    operations.pause_queue("*")
    assert get_demand() == {}


def test_running_job_of_a_paused_queue_keeps_its_worker_until_the_lease_expires():
    new_jobs(3)
    lease = claim_one()
    operations.pause_queue("default")
    assert get_demand() == {"default": 1}
    Job.objects.filter(pk=lease.job_id).update(lease_until=Now() - HOUR)
    assert get_demand() == {}
    operations.resume_queue("default")
    assert get_demand() == {"default": 3}


def test_demand_for_workers_respects_concurrency_and_rate_limits():
    for key in ("new", "concurrency", "held", "refilled", "exhausted"):
        new_jobs(5, state="blocked", queue=key, limit_key=key)
    new_job(limit_key="concurrency")
    LimitState.objects.create(key="concurrency", concurrency=3)
    LimitState.objects.create(key="held", concurrency=3, concurrency_override=0)
    LimitState.objects.create(key="refilled", rate=1, burst=4, refilled_at=Now() - HOUR)
    LimitState.objects.create(key="exhausted", rate=0.0001, burst=4)
    assert get_demand() == {"default": 1, "new": 1, "concurrency": 2, "refilled": 4}


def test_rate_limit_with_outdated_state_adds_to_demand_for_workers():
    new_jobs(2, state="blocked", limit_key="api")
    LimitState.objects.create(key="api", rate=1, burst=1, reserved_tokens=1)
    assert get_demand() == {"default": 1}


def test_workflow_job_adds_to_demand_for_workers_once_its_prerequisite_finishes():
    prerequisite = new_job(state="scheduled", run_after=Now() + HOUR)
    dependent = new_job(state="blocked", awaits_prerequisites=True)
    Prerequisite.objects.create(job_id=dependent, depends_on_id=prerequisite, position=0)
    assert get_demand() == {}
    Job.objects.filter(pk=prerequisite).update(state="done")
    assert get_demand() == {"default": 1}
