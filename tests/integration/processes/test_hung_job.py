"""An operator follows the health check's hint for a hung job."""

import re
from datetime import timedelta

import pytest
from django.core.management import call_command

from django_pgqueue import operations
from tests.support.harness import ProcessHarness

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]


@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_command_in_the_hint_ends_a_hung_job_so_that_it_can_be_retried(
    harness: ProcessHarness, pool: str
) -> None:
    job = harness.enqueue("hold_first", "end", max_attempts=1)
    harness.worker("--pool", pool, "--concurrency", "1")
    harness.wait_note("started", job, seconds=60)
    problems = operations.overview(thresholds=operations.Thresholds(long_running_after=timedelta(0))).problems
    (hint,) = (problem.hint for problem in problems if problem.job_id == job)
    (command,) = re.findall(r"manage\.py (.*?),", hint)
    call_command(*command.split())
    harness.wait_state(job, "cancelled")
    call_command("pgqueue", "jobs", "retry", job)
    assert harness.wait_state(job, "done")["result"] == 2
    harness.open("end")
