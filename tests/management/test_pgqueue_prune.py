"""Tests for `pgqueue prune`."""

from __future__ import annotations

from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import call_command
from django.db import connection
from django.db.models.functions import Now

from django_pgqueue.models import Event, Job
from tests.support.rows import DAY, get_remaining_job_ids, insert_finished_jobs

pytestmark = pytest.mark.django_db(transaction=True)


def test_prune_applies_retention_options_and_prints_totals(settings):
    insert_finished_jobs("done", 2 * DAY, 3)
    insert_finished_jobs("failed", 2 * DAY, 2)
    for age in (13, 15, 16):
        Event.objects.create(job_id=1, generation=1, kind="retried", created_at=Now() - age * DAY)
    out = StringIO()
    call_command("pgqueue", "prune", stdout=out)
    assert (out.getvalue(), len(get_remaining_job_ids())) == (
        "Deleted 3 jobs, 2 events and 0 rejections.\n",
        2,
    )
    assert Event.objects.count() == 1

    settings.TASKS = {
        "default": {
            **settings.TASKS["default"],
            "OPTIONS": {"KEEP_DONE": None, "KEEP_FAILED": timedelta(hours=1)},
        }
    }
    insert_finished_jobs("done", 2 * DAY, 1)
    out = StringIO()
    call_command("pgqueue", "prune", stdout=out, verbosity=0)
    assert out.getvalue() == ""
    assert Event.objects.count() == 0  # Events are retained for KEEP_FAILED.
    assert {job.state for job in Job.objects.all()} == {"done"}


def test_dry_run_counts_by_state_and_queue_without_deleting():
    ids = insert_finished_jobs("done", 2 * DAY, 12)
    Job.objects.filter(pk__in=ids[:3]).update(queue="emails")
    insert_finished_jobs("failed", 2 * DAY, 2)
    Event.objects.create(job_id=1, generation=1, kind="retried", created_at=Now() - 15 * DAY)
    out = StringIO()
    call_command("pgqueue", "prune", dry_run=True, stdout=out)
    assert [line.strip() for line in out.getvalue().splitlines()] == [
        "9 done in queue default",
        "3 done in queue emails",
        "Would delete 12 jobs, 1 event and 0 rejections.",
    ]
    assert (len(get_remaining_job_ids()), Event.objects.count()) == (14, 1)


def test_prune_commits_when_autocommit_is_disabled():
    insert_finished_jobs("done", 2 * DAY, 3)
    connection.close()
    connection.settings_dict["AUTOCOMMIT"] = False
    try:
        call_command("pgqueue", "prune", verbosity=0)
    finally:
        connection.settings_dict["AUTOCOMMIT"] = True
        connection.close()
    assert get_remaining_job_ids() == set()
