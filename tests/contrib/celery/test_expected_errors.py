"""An exception in a task's `throws` leaves the job done. Everything else is the same as after any failure."""

from collections.abc import Callable

import pytest

from .harness import Site

pytestmark = pytest.mark.slow

SOLD_OUT = ("done", "FAILURE: mysite.tasks.SoldOut")
SEAT_TAKEN = ("done", "FAILURE: mysite.tasks.SeatTaken")


@pytest.mark.compat
@pytest.mark.parametrize(
    ("task", "error", "outcome", "failures"),
    [
        ("sell_tuple", "SoldOut", SOLD_OUT, []),
        ("sell_class", "SoldOut", SOLD_OUT, []),
        ("sell_tuple", "SeatTaken", SEAT_TAKEN, []),
        ("sell_subclass", "SeatTaken", SEAT_TAKEN, []),
        ("sell_subclass", "SoldOut", ("failed", None), ["mysite.tasks.SoldOut"]),
        ("sell_tuple", "KeyError", ("failed", None), ["builtins.KeyError"]),
        ("sell_none", "SeatTaken", ("failed", None), ["mysite.tasks.SeatTaken"]),
        ("sell_anything", "Reject", ("failed", None), ["celery.exceptions.Reject"]),
    ],
)
def test_throws_decides_only_the_jobs_state(
    each_site: Site, key: str, task: str, error: str, outcome: tuple[str, str | None], failures: list[str]
) -> None:
    send = "app.tasks[task].apply_async([key, error], task_id=key, link_error=record_error.s(key))"
    assert each_site.call(send, task=task, key=key, error=error)[0] == "FAILURE"

    (job,) = each_site.wait_for_jobs(key)
    assert (job.state, job.result) == outcome
    assert [failure.exception_class for failure in each_site.failures(job.id)] == failures
    assert (each_site.events(key), each_site.count_rows(key)) == (["started", "error callback"], 0)


def test_expected_error_is_retried_first(site: Site, key: str) -> None:
    result = site.call("app.tasks['sell_retry'].apply_async([key], task_id=key)", key=key)

    assert result == ("FAILURE", "SoldOut()")
    assert [(job.state, job.result) for job in site.wait_for_jobs(key)] == [("done", "RETRY"), SOLD_OUT]


@pytest.mark.parametrize("workflow", ["chain(member, step)", "chord([member, add.s(1, 2)], step)"])
def test_expected_error_ends_a_workflow(site: Site, key: str, workflow: str) -> None:
    site.run("member = app.signature('sell_tuple', [key], task_id=key); step = record.s(key=key)", key=key)

    state, error = site.call(f"{workflow}.delay()")

    assert state == "FAILURE" and "SoldOut" in error
    assert [(job.state, job.result) for job in site.wait_for_jobs(key)] == [SOLD_OUT]
    assert site.events(key) == ["started"]


def test_error_that_the_task_did_not_raise_is_never_expected(site: Site) -> None:
    (job,) = site.wait_for_jobs(site.run("return_unserializable.delay().id"))
    assert job.state == "failed"


def test_list_is_invalid_as_in_celery(new_site: Callable[..., Site], key: str) -> None:
    site = new_site("CELERY_IMPORTS = ['mysite.ignored_options']")
    site.run("app.send_task('mysite.ignored_options.expect_list', task_id=key).id", key=key)

    site.manage("runworker", "--batch", "--pool=threads")

    (job,) = site.jobs(key)
    assert (job.state, site.failures(job.id)[0].exception_class) == ("failed", "builtins.LookupError")


def test_expected_errors_leave_the_queue_healthy(new_site: Callable[..., Site], key: str) -> None:
    site = new_site()
    site.run("for _ in range(25): app.tasks['sell_tuple'].delay(key)", key=key)

    site.manage("runworker", "--batch", "--pool=threads")

    assert site.sql("SELECT state, result FROM django_pgqueue_job") == [SOLD_OUT] * 25
    assert "fail" not in site.manage("pgqueue", "health")
