"""Workers rest beside many waiting keys, and still find a job whose capacity nobody announces."""

import pytest

from django_pgqueue import Rate, operations

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

TASK = "tests.integration.processes.tasks.noop"


def add_waiting_keys(harness, count, *, prefix="key", seconds=86_400):
    """Add keys that have a blocked job, and get a token after `seconds`."""
    keys = "FROM generate_series(1, %s) AS n, concat(%s::text, n) AS key"
    harness.sql(
        f"INSERT INTO django_pgqueue_limitstate (key, rate, burst, tokens) SELECT key, %s, 1, 0 {keys}",
        *(1 / seconds, count, prefix),
    )
    harness.sql(
        "INSERT INTO django_pgqueue_job (id, task, state, limit_key, limit_rate, limit_burst)"
        f" SELECT n + %s, %s, 'blocked', key, %s, 1 {keys}",
        *(2000 if prefix == "key" else 0, TASK, 1 / seconds, count, prefix),
    )


def start_resting_workers(harness, count, lease="60"):
    """Start workers that read no page after their first pass, and wait until that has ended."""
    add_waiting_keys(harness, 1200)
    add_waiting_keys(harness, 1, prefix="last", seconds=3)  # Its token is due after the first pass.
    workers = [harness.worker("--lease", lease, faults="long-rests") for _ in range(count)]
    harness.wait_state(1, "done")
    return workers


def grant_token_silently(harness):
    harness.sql("UPDATE django_pgqueue_limitstate SET tokens = 1 WHERE key = 'key9'")
    return 2009


def test_overrides_are_found_although_their_notifications_are_throttled(harness):
    start_resting_workers(harness, 2)
    for number in range(5, 10):
        operations.set_limit(f"key{number}", rate=Rate(100))
    harness.wait(lambda: harness.states().get("done") == 6, "the jobs of all five keys are done")


@pytest.mark.parametrize(
    "event",
    [
        "stop",
        pytest.param("crash", marks=pytest.mark.nightly),
        pytest.param("start", marks=pytest.mark.nightly),
    ],
)
def test_change_of_the_fleet_causes_a_fast_pass(harness, event):
    first, _ = start_resting_workers(harness, 2, lease="6")
    job_id = grant_token_silently(harness)
    if event == "start":
        harness.worker(faults="long-rests")
    else:
        first.stop() if event == "stop" else first.kill()
    harness.wait_state(job_id, "done", seconds=20)
