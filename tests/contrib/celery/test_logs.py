"""A Celery job stores the log lines of a failed attempt, unless it has a hidden argument besides its message."""

import pytest

from .harness import Site

pytestmark = pytest.mark.slow


def get_logs(site: Site, source: str, key: str) -> list[list[str]]:
    """Return the stored lines, without their times, of a task's retried job and its failed job."""
    site.run(f"{source}.id", key=key)
    assert site.wait_for_result(key)[0] == "FAILURE"
    failures = [failure for job in site.wait_for_jobs(key) for failure in site.failures(job.id)]
    return [[line.partition(" ")[2] for line in failure.log.splitlines()] for failure in failures]


def test_retry_and_failure_store_their_own_lines(each_site: Site, key: str) -> None:
    assert get_logs(each_site, "log_and_fail.apply_async([4], task_id=key)", key) == [
        ["WARNING mysite.tasks: 4 after 0 retries"],
        ["WARNING mysite.tasks: 4 after 1 retries"],
    ]


@pytest.mark.parametrize(
    "source",
    [
        "log_and_fail.apply_async([4], argsrepr='hidden', task_id=key)",
        "log_and_fail.apply_async(kwargs={'value': 4}, kwargsrepr='hidden', task_id=key)",
        "log_secret_and_fail.apply_async([4], task_id=key)",
        # This sender has not imported the task.
        "with mock.patch.dict(app.tasks):\n"
        "    del app.tasks['mysite.tasks.log_secret_and_fail']\n"
        "    result = app.send_task('mysite.tasks.log_secret_and_fail', [4], task_id=key)\n"
        "result",
    ],
    ids=["argsrepr", "kwargsrepr", "declared", "declared only in the worker"],
)
def test_hidden_argument_prevents_storing(site: Site, key: str, source: str) -> None:
    assert get_logs(site, source, key) == [[], []]
