"""The limits on the size of results and of the calls that enqueue many jobs."""

from collections.abc import Callable
from itertools import count
from typing import Any

import pytest
from django.tasks.exceptions import InvalidTask

from django_pgqueue import InvalidPayload, JobContext, chain, group, task
from django_pgqueue.models import Job
from django_pgqueue.tasks.workflows import Workflow
from django_pgqueue.testing import run_jobs

pytestmark = pytest.mark.django_db(transaction=True)
MIB = 1024**2


@task
def noop(*args: object) -> None:
    """Accept any arguments and do nothing."""


@task(max_attempts=1)
def return_text(size: int) -> str:
    return "x" * size


@task(max_attempts=1)
async def areturn_text(size: int) -> str:
    return "x" * size


@task(takes_context=True, max_attempts=1)
def complete_with_text(context: JobContext, size: int) -> None:
    with context.complete("x" * size):
        pass


@task(takes_context=True, max_attempts=1)
def save_text_once(context: JobContext, size: int) -> int:
    return len(context.once("text", lambda: "x" * size))


@task
def echo(value: object) -> object:
    return value


@pytest.mark.nightly_variants
@pytest.mark.parametrize("producer", [return_text, areturn_text, complete_with_text, save_text_once])
@pytest.mark.parametrize(("option", "limit"), [(None, 16 * MIB), (2 * MIB, 2 * MIB), (1024, MIB)])
def test_option_limits_results_but_not_below_one_mib(
    settings: Any, producer: Any, option: int | None, limit: int
) -> None:
    if option:
        settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": {"MAX_ARGUMENT_BYTES": option}}}
    fitting, oversized = producer.enqueue(limit - 2), producer.enqueue(limit - 1)
    run_jobs()
    fitting.refresh()
    oversized.refresh()
    assert (fitting.status, oversized.status) == ("SUCCESSFUL", "FAILED")
    assert f"exceed the limit of {limit}; " in oversized.errors[0].traceback
    assert "increase MAX_ARGUMENT_BYTES" in oversized.errors[0].traceback


@pytest.mark.parametrize("value", ["NULL", "", '\\"{a,b}\\\\', {'"': ["\\", "é\n", None]}, "%s"])
def test_result_with_array_syntax_is_saved_unchanged(value: object) -> None:
    result = echo.enqueue(value)
    run_jobs()
    result.refresh()
    assert result.return_value == value


def nest(levels: int) -> Workflow:
    workflow = chain(noop.s())
    for _ in range(levels):
        workflow = group(workflow).then(noop.s())
    return workflow


def test_workflow_can_be_nested_a_thousand_levels_deep() -> None:
    assert len(nest(1000).enqueue()) == 1001
    with pytest.raises(InvalidTask, match="nested at most 1,000 levels deep"):
        nest(3000).enqueue()


def test_workflow_that_repeats_a_part_is_refused_before_it_is_expanded() -> None:
    part = group(noop.s() for _ in range(1000)).then(noop.s())
    with pytest.raises(InvalidTask, match="at most 1,000,000 steps"):
        group([part] * 1000)
    with pytest.raises(InvalidTask, match="at most 1,000,000 steps"):
        chain(*[part] * 1000)


@pytest.mark.parametrize(
    "make_part",
    [
        lambda number: echo.s(f"{number:1000}"),
        lambda number: echo.s(value={"rows": [[number + 1000] * 50]}),
        lambda number: chain(echo.s(f"{number:1000}"), echo.s(1)),
    ],
)
def test_generator_of_large_steps_is_refused_before_it_ends(monkeypatch, make_part):
    monkeypatch.setattr("django_pgqueue.tasks.batches.MAX_HELD_BYTES", 100_000)
    with pytest.raises(InvalidPayload, match="arguments of all the jobs"):
        group(map(make_part, range(1000)))


def test_iterable_of_large_steps_that_is_no_iterator_is_refused_too(monkeypatch):
    class Steps:
        def __iter__(self):
            return (echo.s({f"{number:1000}": 1}) for number in range(1000))

    monkeypatch.setattr("django_pgqueue.tasks.batches.MAX_HELD_BYTES", 500_000)
    with pytest.raises(InvalidPayload, match="arguments of all the jobs"):
        group(Steps())


def test_argument_that_steps_share_is_in_memory_once(monkeypatch):
    monkeypatch.setattr("django_pgqueue.tasks.batches.MAX_HELD_BYTES", 100_000)
    shared = [1] * 1000
    assert len(group(echo.s(shared) for _ in range(20)).enqueue()) == 20


def test_endless_calls_with_a_unique_key_enqueue_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_pgqueue.backend.MAX_HELD_JOBS", 3000)
    keyed = echo.using(unique_key="{value}")
    with pytest.raises(InvalidTask, match="At most 3,000 jobs with a unique key"):
        keyed.enqueue_many(count())
    assert not Job.objects.exists()
    assert len(keyed.enqueue_many(range(3000))) == 3000
    assert len(echo.enqueue_many(range(3001))) == 3001  # These are not held in memory.


@pytest.mark.parametrize(
    "enqueue",
    [
        pytest.param(lambda texts: noop.using(unique_key="k").enqueue_many(texts), id="unique bulk"),
        pytest.param(lambda texts: group(map(noop.s, texts)).enqueue(), id="workflow"),
    ],
)
def test_jobs_that_share_an_argument_have_a_total_limit(
    monkeypatch: pytest.MonkeyPatch, enqueue: Callable[[list[str]], object]
) -> None:
    monkeypatch.setattr("django_pgqueue.tasks.batches.MAX_HELD_BYTES", MIB)
    with pytest.raises(InvalidPayload, match="the arguments of all the jobs"):
        enqueue(["x" * 500_000] * 3)
    assert not Job.objects.exists()
