"""Tests for `Step.after()`."""

from typing import Any

import pytest
from django.tasks.exceptions import InvalidTask

from django_pgqueue import DoNotRetry, chain, group, operations, task
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db(transaction=True)


@task(takes_context=True)
def show(context, name: str) -> str:
    if name == "fails" and context.generation == 1:
        raise DoNotRetry
    return f"{name}({', '.join(map(str, context.results))})"


@pytest.fixture(params=["run_jobs", "worker", "immediate"])
def run(request, settings) -> Any:
    if request.param == "immediate":
        settings.TASKS = {"default": {"BACKEND": "django_pgqueue.testing.ImmediateBackend"}}
        return lambda: None
    return run_jobs if request.param == "run_jobs" else lambda: run_worker("--pool", "threads")


def test_step_joins_another_branch_and_gets_its_result_last(run) -> None:
    pay = show.s("pay")
    # A generator's members are inspected one by one, before the named step is in sight.
    branches = iter([chain(show.s("check"), pay), chain(show.s("pack"), show.s("ship").after(pay))])
    results = group(branches).enqueue()
    run()
    assert results.last.return_value == "ship(pack(), pay(check()))"


def test_named_results_are_kept_after_an_empty_group(run) -> None:
    first = show.s("a")
    results = chain(first, show.s("b"), group([]), show.s("c").after(first)).enqueue()
    run()
    assert results.last.return_value == "c(a())"


def test_run_anyway_also_covers_the_named_steps(run) -> None:
    fails = show.s("fails")
    results = group(fails, chain(show.s("a"), show.s("b").after(fails), run_anyway=True)).enqueue()
    run()
    assert results.last.return_value == "b(a(), None)"


def test_step_can_be_named_by_its_original_or_its_copy_and_twice(run) -> None:
    first, second = show.s("a"), show.s("b")
    copy = second.after(first)
    results = chain(first, copy, show.s("c").after(second).after(copy)).enqueue()
    run()
    assert results.last.return_value == "c(b(a(), a()), b(a(), a()), b(a(), a()))"


def test_failure_cancels_the_joining_step_and_a_retry_restores_it() -> None:
    fails = show.s("fails")
    results = group(fails, show.s("b").after(fails, fails)).enqueue()
    run_jobs()
    assert Job.objects.get(pk=results.ids[1]).state == "cancelled"
    operations.retry(results.ids[0])
    run_jobs()
    assert results.last.return_value == "b(fails(), fails())"


def test_unsuitable_steps_are_refused_before_any_query(django_assert_num_queries) -> None:
    other = show.s("a")
    waiting = show.s("b").after(other)
    for workflow, problem in (
        (chain(show.s("a"), waiting), "is not in the workflow"),
        (group(waiting, other), "is not written before it"),
        (chain(other.after(other)), "is not written before it"),
        (group(other, waiting, other), "is in the workflow more than once"),
    ):
        with django_assert_num_queries(0), pytest.raises(InvalidTask, match=problem):
            workflow.enqueue()


@pytest.mark.parametrize("value", [show, chain(show.s("a")), [show.s("a")]])
def test_after_accepts_only_steps(value) -> None:
    with pytest.raises(TypeError, match=r"after\(\) accepts steps"):
        show.s("b").after(value)
