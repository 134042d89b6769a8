"""Tests for validating a workflow and inserting its jobs and prerequisites."""

from __future__ import annotations

import pytest

from django_pgqueue import chain, group, task
from django_pgqueue.compat import InvalidTask
from django_pgqueue.jobs.enqueue import EnqueueRequest
from django_pgqueue.models import Job, Prerequisite
from django_pgqueue.policies.workflows import (
    StageRequest,
    enqueue_workflow,
    iter_stage_dependencies,
    validate_stages,
)

REQUEST = EnqueueRequest(
    task="tasks.send", payload="{}", queue="default", priority=0, max_attempts=1, backend="default"
)


@task
def build(name: str) -> None: ...


def make_stages(*sizes: int) -> list[StageRequest]:
    return [StageRequest([REQUEST] * size) for size in sizes]


def test_workflow_dependencies_skip_over_empty_groups() -> None:
    dependencies = [
        (stage.indexes, stage.prerequisites, stage.has_results)
        for stage in iter_stage_dependencies(make_stages(2, 1, 0, 0, 3))
    ]
    assert dependencies == [
        (range(2), range(0), True),
        (range(2, 3), range(2), True),
        (range(3, 6), range(2, 3), False),
    ]


def test_empty_group_passes_its_allow_failure_option_to_the_next_step() -> None:
    before, empty, after = make_stages(1, 0, 1)
    assert [stage.allow_failure for stage in iter_stage_dependencies([before, empty, after])] == [
        False,
        False,
    ]
    assert [
        stage.allow_failure
        for stage in iter_stage_dependencies([before, empty._replace(allow_failure=True), after])
    ] == [
        False,
        True,
    ]


def test_too_many_dependencies_between_groups_raises() -> None:
    validate_stages(make_stages(1000, 1000))
    validate_stages(make_stages(10_000, 1, 10_000))
    with pytest.raises(
        InvalidTask, match="groups of 1000 and 1001 steps.*Put a single step between large groups"
    ):
        validate_stages(make_stages(1000, 0, 1001))


def test_empty_group_enqueues_nothing_and_has_no_results() -> None:
    results = group(build.s(name) for name in []).enqueue()
    assert (list(results), list(results.ids), list(results.new())) == ([], [], [])
    with pytest.raises(IndexError, match="has no steps"):
        _ = results.last


@pytest.mark.django_db
def test_workflow_jobs_record_whether_they_have_prerequisites_or_dependents() -> None:
    enqueue_workflow(make_stages(2))
    enqueue_workflow(make_stages(1, 1, 1))
    marks = Job.objects.order_by("pk").values_list("state", "awaits_prerequisites", "has_dependents")
    assert list(marks) == [
        *[("ready", None, None)] * 2,
        ("ready", None, True),
        ("blocked", True, True),
        ("blocked", True, None),
    ]


@pytest.mark.django_db
def test_dependency_rows_store_the_order_of_prerequisite_results() -> None:
    results = chain(group(build.s("a"), build.s("b")), build.s("c")).enqueue()
    rows = Prerequisite.objects.order_by("position").values_list(
        "job_id", "depends_on_id", "position", "allow_failure"
    )
    assert list(rows) == [(results.ids[2], results.ids[position], position, None) for position in (0, 1)]
