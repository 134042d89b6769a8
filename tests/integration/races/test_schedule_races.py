"""Two workers that process the same schedule concurrently enqueue one job per occurrence."""

from collections import Counter
from datetime import timedelta

import pytest
from django.db import connection

from django_pgqueue import task
from django_pgqueue.models import Job, Schedule
from django_pgqueue.policies.schedules import Scheduler
from tests.support.concurrency import run_in_lockstep

pytestmark = pytest.mark.django_db(transaction=True)

ROUNDS = 1000


@task
def report() -> None: ...


@pytest.mark.nightly
def test_concurrent_schedulers_enqueue_one_job_per_occurrence() -> None:
    """The first worker sets the next occurrence while the second may still be processing the previous one."""
    # Otherwise, setting the first run time would count as handling the schedule.
    Schedule.objects.create(
        name="s", task=report.module_path, rule="every day", next_run_at="2999-01-01T00:00Z"
    )
    schedulers = [Scheduler(using="default"), Scheduler(using="default")]

    def first(number: int) -> int:
        with connection.cursor() as cursor:
            cursor.execute(
                "UPDATE django_pgqueue_schedule SET next_run_at = date_trunc('hour', clock_timestamp()) - %s",
                [timedelta(milliseconds=number)],
            )
        return schedulers[0].run_once()

    def second(_number: int) -> int:
        return schedulers[1].run_once()

    enqueued_counts = run_in_lockstep(ROUNDS, first, second)
    occurrences = Counter(Job.objects.values_list("headers__scheduled_for", flat=True))
    assert set(occurrences.values()) == {1}
    assert len(occurrences) == sum(map(sum, enqueued_counts))
    assert len(occurrences) >= ROUNDS  # There is one more if the hour changes during the test.
    assert min(map(sum, enqueued_counts)) > 0  # Each scheduler won at least once.
