"""Tests for `pgqueue prune`."""

from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import call_command
from django.db import connection
from django.db.models.functions import Now

from django_pgqueue.models import Event, Job, Revocation
from tests.support.pruning import DAY, get_remaining_job_ids, insert_finished_jobs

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


@pytest.mark.parametrize(
    ("keep", "remaining", "ending"),
    [
        (14 * DAY, {"2", "4"}, "0 rejections and 1 revocation.\n"),
        (timedelta(0), {"2"}, "0 rejections and 2 revocations.\n"),
        (None, {"2", "4", "400"}, "and 0 rejections.\n"),
    ],
)
def test_revocations_are_kept_as_long_as_failed_jobs_but_at_least_three_hours(
    settings, keep, remaining, ending
):
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": {"KEEP_FAILED": keep}}}
    for hours in (400, 4, 2):
        Revocation.objects.create(key=str(hours), created_at=Now() - timedelta(hours=hours))
    for dry_run in (True, False):
        out = StringIO()
        call_command("pgqueue", "prune", dry_run=dry_run, stdout=out)
        assert out.getvalue().endswith(ending)
    assert {revocation.key for revocation in Revocation.objects.all()} == remaining


def test_dry_run_escapes_the_name_of_a_queue():
    insert_finished_jobs("done", 2 * DAY, 1)
    Job.objects.update(queue="a\x1b[2J\nb")
    out = StringIO()
    call_command("pgqueue", "prune", dry_run=True, stdout=out)
    assert "in queue a\\x1b[2J\\nb\n" in out.getvalue()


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
