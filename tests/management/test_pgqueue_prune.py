"""The command that deletes old jobs."""

from __future__ import annotations

from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import call_command
from django.db import connection
from django.db.models.functions import Now

from django_pgqueue.models import Event, Job
from tests.support.rows import DAY, ended, left

pytestmark = pytest.mark.django_db(transaction=True)


def test_the_command_prunes_by_the_backends_options_and_says_how_many(settings):
    ended("done", 2 * DAY, 3)
    ended("failed", 2 * DAY, 2)
    for age in (13, 15, 16):
        Event.objects.create(job_id=1, generation=1, kind="retried", created_at=Now() - age * DAY)
    out = StringIO()
    call_command("pgqueue", "prune", stdout=out)
    assert (out.getvalue(), len(left())) == ("3 jobs, 2 events and 0 refused writes were deleted.\n", 2)
    assert Event.objects.count() == 1

    settings.TASKS = {
        "default": {
            **settings.TASKS["default"],
            "OPTIONS": {"KEEP_DONE": None, "KEEP_FAILED": timedelta(hours=1)},
        }
    }
    ended("done", 2 * DAY, 1)
    out = StringIO()
    call_command("pgqueue", "prune", stdout=out, verbosity=0)
    assert out.getvalue() == ""
    assert Event.objects.count() == 0  # KEEP_FAILED is an hour now
    assert {job.state for job in Job.objects.all()} == {"done"}


def test_a_dry_run_says_what_would_go_by_state_and_queue_and_changes_nothing():
    ids = ended("done", 2 * DAY, 12)
    Job.objects.filter(pk__in=ids[:3]).update(queue="emails")
    ended("failed", 2 * DAY, 2)
    Event.objects.create(job_id=1, generation=1, kind="retried", created_at=Now() - 15 * DAY)
    out = StringIO()
    call_command("pgqueue", "prune", dry_run=True, stdout=out)
    assert [line.strip() for line in out.getvalue().splitlines()] == [
        "9 done of the queue default",
        "3 done of the queue emails",
        "12 jobs, 1 events and 0 refused writes would be deleted. Nothing was changed.",
    ]
    assert (len(left()), Event.objects.count()) == (14, 1)


def test_it_prunes_although_databases_turn_autocommit_off():
    ended("done", 2 * DAY, 3)
    connection.close()
    connection.settings_dict["AUTOCOMMIT"] = False
    try:
        call_command("pgqueue", "prune", verbosity=0)
    finally:
        connection.settings_dict["AUTOCOMMIT"] = True
        connection.close()
    assert left() == set()
