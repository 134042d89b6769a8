"""A result in a key-value backend is stored without the completion's transaction, if nothing else needs one."""

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery
from celery.app.task import Context
from celery.backends.base import BaseBackend
from celery.backends.cache import CacheBackend
from celery.backends.rpc import RPCBackend
from django.db import connection

from django_pgqueue.contrib.celery.attempt import CeleryAttempt
from django_pgqueue.jobs.running.claimed_job import StopReason
from tests.support.jobs import claim_one, new_job
from tests.support.leases import build_job_context

from .crashes import SETTINGS, get_result, start_worker, wait_until_idle
from .harness import Site

APP = Celery(set_as_current=False)


class ProjectBackend(CacheBackend):
    """Like that of django-celery-results, this subclass could store its results in the database."""


def build_attempt(backend: Any = None, **request: Any) -> CeleryAttempt:
    new_job()
    backend = backend or CacheBackend(APP, backend="memory")
    task = SimpleNamespace(name="task", backend=backend, ignore_result=False, request=Context(request))
    return CeleryAttempt(build_job_context(claim_one()), task)


def is_result_fenced(attempt: CeleryAttempt) -> bool:
    with attempt.activate():
        attempt.run_body(lambda: None)
        is_fenced = connection.in_atomic_block
        attempt.finish("SUCCESS")
    return is_fenced


@pytest.mark.django_db(transaction=True)
def test_only_celerys_key_value_backends_need_no_transaction() -> None:
    assert not is_result_fenced(build_attempt())
    for backend in (BaseBackend(APP), RPCBackend(APP), ProjectBackend(APP, backend="memory")):
        assert is_result_fenced(build_attempt(backend)), backend


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("step", ["callbacks", "errbacks", "chain", "chord"])
def test_result_with_another_step_is_fenced(step: str) -> None:
    assert is_result_fenced(build_attempt(**{step: [{"task": "next"}]}))


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    "change",
    [
        lambda job: job.record_lost_lease(),
        lambda job: job.record_renewal(sent_at=job.held_since - 3600),
        lambda job: job.request_stop(StopReason.CANCEL),
        lambda job: job.end(None),
    ],
    ids=["lost", "expired", "stopped", "abandoned"],
)
def test_result_is_fenced_unless_the_worker_is_sure_of_the_job(
    change: Callable[[Any], object], monkeypatch: pytest.MonkeyPatch
) -> None:
    attempt, continuations = build_attempt(), []
    monkeypatch.setattr(attempt, "start_continuation", lambda: continuations.append(True))
    attempt.run_body(lambda: change(attempt.context.claimed_job))
    assert continuations == [True]


@pytest.mark.django_db(transaction=True)
def test_result_of_a_task_that_has_sent_its_retry_is_fenced(monkeypatch: pytest.MonkeyPatch) -> None:
    attempt = build_attempt()
    monkeypatch.setattr("django_pgqueue.contrib.celery.attempt.insert_job", lambda request, using: None)
    with attempt.hold_messages():
        attempt.intercept(object())
    assert is_result_fenced(attempt)


@pytest.mark.slow
def test_crash_after_result_is_stored_keeps_the_result(new_site: Callable[..., Site], tmp_path: Path) -> None:
    site = new_site(f"{SETTINGS}CELERY_RESULT_BACKEND = 'file://{tmp_path}'")
    start_worker(site, pool="processes", slots=1, wait=False)
    site.run(
        """
        from mysite.faults import STEPS
        for step in ("early", "late", "transactional"):
            STEPS[step].apply_async(kwargs={"key": step, "faults": {"committed": "kill"}}, task_id=step)
        """
    )
    wait_until_idle(site)
    site.wait_until(lambda: site.failures(site.jobs("transactional")[0].id), "the late crash is recorded")

    for step, state, starts in [("early", "failed", 1), ("late", "done", 2), ("transactional", "done", 1)]:
        (job,) = site.jobs(step)
        assert (job.state, site.events(step).count("started")) == (state, starts), step
        kind = "after_completion" if step == "transactional" else "crashed"
        assert [each.kind for each in site.failures(job.id)] == [kind]
        assert get_result(site, step) == ("SUCCESS", 1)
