"""Flows: chains and groups."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta

from django_pgqueue import chain, group

from . import flow_tasks
from .table import DONE, FAILED, case, errors, fresh
from .tasks import notes


@case
def a_flow_runs_in_order_and_passes_its_results(name: str) -> Iterator[None]:
    steps = [flow_tasks.tell.s(name, what) for what in "abcd"]
    results = chain(steps[0], group(steps[1:3]), steps[3]).enqueue()
    yield
    assert fresh(results.last).return_value == ["d", ["b", ["a"]], ["c", ["a"]]]
    assert [fresh(result).status for result in results] == [DONE] * 4
    ran = notes(name)
    assert (ran[0], sorted(ran[1:3]), ran[3]) == ("a", ["b", "c"], "d")


@case
def a_step_waits_for_all_attempts_and_times_of_the_one_before(name: str) -> Iterator[None]:
    later = flow_tasks.tell.using(run_after=timedelta(hours=1)).s(name, "later")
    results = chain(flow_tasks.fail_first.s(name), later, flow_tasks.tell.s(name, "last")).enqueue()
    yield
    assert fresh(results.last).return_value == ["last", ["later", 2]]
    assert notes(name) == ["start", "start", "later", "last"]


@case
def a_failed_step_cancels_what_follows(name: str) -> Iterator[None]:
    results = chain(flow_tasks.fail.s(), flow_tasks.tell.s(name, "b"), flow_tasks.tell.s(name, "c")).enqueue()
    yield
    assert [fresh(result).status for result in results] == [FAILED] * 3
    assert [errors(result) for result in results] == [["Broken"], *[["PrerequisiteFailed"]] * 2]
    assert notes(name) == []


@case
def what_may_follow_any_end_runs_after_a_failure(name: str) -> Iterator[None]:
    group_of_two = group(flow_tasks.tell.s(name, "a"), flow_tasks.fail.s())
    results = group_of_two.then(flow_tasks.tell.s(name, "end"), on_failure="run").enqueue()
    yield
    assert fresh(results.last).return_value == ["end", ["a"], None]


@case
def an_empty_group_has_no_results(name: str) -> Iterator[None]:
    results = chain(flow_tasks.tell.s(name, "a"), group(), flow_tasks.tell.s(name, "b")).enqueue()
    yield
    assert (fresh(results.last).return_value, notes(name)) == (["b"], ["a", "b"])


@case
def a_duplicate_stands_for_a_step(name: str) -> Iterator[None]:
    results = (
        group(flow_tasks.build.s(name), flow_tasks.build.s(name))
        .then(flow_tasks.tell.s(name, "end"))
        .enqueue()
    )
    existing = [result.existing for result in results]
    yield
    assert existing == [False, True, False]
    assert fresh(results.last).return_value == ["end", "built", "built"]


@case
def a_job_enqueues_a_flow(name: str) -> Iterator[None]:
    flow_tasks.enqueue_workflow.enqueue(name)
    yield
    assert notes(name) == ["parent", "a", "b"]
