"""`run_jobs()` runs the jobs that fall due in real time while it is running."""

from datetime import timedelta
from typing import Any

import pytest
from django.db.models.functions import Now

from django_pgqueue import task
from django_pgqueue.models import Job
from django_pgqueue.testing import clock, run_jobs

pytestmark = pytest.mark.django_db
HOUR = timedelta(hours=1)


def let_time_pass() -> None:
    Job.objects.filter(state="scheduled").update(run_after=Now())


@task
def slow() -> None:
    let_time_pass()


@task
def plain() -> None: ...


@task(limit="one-at-a-time", concurrency=1)
def limited() -> None: ...


@pytest.mark.parametrize("until_idle", [True, False])
@pytest.mark.parametrize("delayed", [plain, limited], ids=["plain", "limited"])
def test_job_that_falls_due_during_earlier_job_keeps_its_turn(delayed: Any, until_idle: bool) -> None:
    results = [slow.enqueue(), delayed.using(run_after=HOUR).enqueue()]
    attempts = run_jobs(until_idle=until_idle, at=2 * HOUR)
    assert [str(attempt.job_id) for attempt in attempts.done] == [result.id for result in results]


@pytest.mark.parametrize("step", ["get_time_to_expiry", "force_expire_jobs"])
@pytest.mark.parametrize("delayed", [plain, limited], ids=["plain", "limited"])
def test_only_job_runs_if_it_falls_due_while_it_is_selected(
    delayed: Any, step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    delayed.using(run_after=HOUR).enqueue()
    if step == "force_expire_jobs":  # This runs after the due times have been read.
        Job.objects.filter(pk=plain.enqueue().id).update(expires_at=Now())
    original = getattr(clock, step)

    def pause(*args: Any, **kwargs: Any) -> Any:
        let_time_pass()
        return original(*args, **kwargs)

    monkeypatch.setattr(clock, step, pause)
    assert len(run_jobs(until_idle=True, at=2 * HOUR).done) == 1
