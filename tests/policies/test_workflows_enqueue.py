"""The rows of a flow: which jobs wait, what each of them needs, and what is refused before there is any."""

from __future__ import annotations

import pytest

from django_pgqueue import chain, group, task
from django_pgqueue.compat import InvalidTask
from django_pgqueue.jobs.enqueue import EnqueueRequest
from django_pgqueue.models import Job, Prerequisite
from django_pgqueue.policies.workflows import WorkflowStage, validate_stages, enqueue_workflow, iter_stage_dependencies

REQUEST = EnqueueRequest(
    task="tasks.send", payload="{}", queue="default", priority=0, max_attempts=1, backend="default"
)


@task(unique_key="{name}")
def build(name: str) -> None:
    """Be unique for each name."""


def links(*sizes: int) -> list[WorkflowStage]:
    return [WorkflowStage([REQUEST] * size) for size in sizes]


def test_each_link_needs_the_last_one_that_has_any_steps() -> None:
    found = [(joint.indexes, joint.prerequisites, joint.has_results) for joint in iter_stage_dependencies(links(2, 1, 0, 0, 3))]
    assert found == [
        (range(2), range(0), True),
        (range(2, 3), range(2), True),
        (range(3, 6), range(2, 3), False),
    ]


def test_an_empty_link_hands_on_that_any_end_will_do() -> None:
    before, empty, after = links(1, 0, 1)
    assert [joint.allow_failure for joint in iter_stage_dependencies([before, empty, after])] == [False, False]
    assert [joint.allow_failure for joint in iter_stage_dependencies([before, empty._replace(allow_failure=True), after])] == [
        False,
        True,
    ]


def test_groups_that_need_each_other_in_too_many_ways_are_refused() -> None:
    validate_stages(links(1000, 1000))
    validate_stages(links(10_000, 1, 10_000))
    with pytest.raises(InvalidTask, match="Groups of 1000 and 1001 steps.*: put a single step between them"):
        validate_stages(links(1000, 0, 1001))


@pytest.mark.django_db
def test_no_step_may_replace_another_job() -> None:
    with pytest.raises(InvalidTask, match="cannot be a workflow step"):
        chain(build.s("a"), build.using(on_duplicate="replace").s("b")).enqueue()
    assert not Job.objects.exists()


@pytest.mark.django_db
def test_only_steps_with_something_before_or_after_them_are_marked() -> None:
    enqueue_workflow(links(2))
    enqueue_workflow(links(1, 1, 1))
    marks = Job.objects.order_by("pk").values_list("state", "awaits_prerequisites", "has_dependents")
    assert list(marks) == [
        *[("ready", None, None)] * 2,
        ("ready", None, True),
        ("blocked", True, True),
        ("blocked", True, None),
    ]


@pytest.mark.django_db
def test_what_a_step_needs_has_the_positions_of_its_results() -> None:
    results = chain(group(build.s("a"), build.s("b")), build.s("c")).enqueue()
    rows = Prerequisite.objects.order_by("position").values_list(
        "job_id", "depends_on_id", "position", "allow_failure"
    )
    assert list(rows) == [(results.ids[2], results.ids[place], place, None) for place in (0, 1)]


@pytest.mark.django_db
def test_a_job_that_stands_for_a_step_is_marked_as_needed() -> None:
    held = build.enqueue("a")
    results = chain(build.s("b"), build.s("a"), build.s("c")).enqueue()
    assert results.ids[1] == int(held.id)
    assert Job.objects.get(pk=held.id).has_dependents is True
    assert list(Prerequisite.objects.values_list("job_id", "depends_on_id")) == [
        (results.ids[2], results.ids[1])
    ]
