"""Check the results and the admin's stages of random nested workflows."""

from collections import Counter
from random import Random
from typing import Any
from unittest import mock
from zlib import crc32

import pytest
from django.tasks import TaskResultStatus
from django.test import override_settings
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from django_pgqueue import JobContext, group, task
from django_pgqueue.models import Prerequisite
from django_pgqueue.monitoring.job_story import workflows
from django_pgqueue.tasks.workflows import Part, Step, Workflow
from django_pgqueue.testing import run_jobs
from tests.integration.property.workflow_invariants import build_workflows

pytestmark = [pytest.mark.slow, pytest.mark.django_db]
examples = settings(max_examples=40, derandomize=True, deadline=None, suppress_health_check=list(HealthCheck))


def checksum(*values: Any) -> int:
    return crc32(repr(values).encode())


@task(takes_context=True, max_attempts=1)
def combine(context: JobContext, number: int) -> int:
    if not number:
        raise ValueError
    return checksum(number, *context.results)


WORKFLOWS = build_workflows(st.sampled_from([*range(1, 8), 0]).map(combine.s))


def evaluate(part: Part, inputs: list[int | None], can_run: bool) -> list[int | None]:
    """Return each step's value in written order, or None if the step fails or is cancelled."""
    if isinstance(part, Step):
        return [checksum(*part.args, *inputs) if can_run and part.args[0] else None]
    values = []
    for stage in part.stages:
        can_run = can_run or stage.allow_failure
        branches = [evaluate(member, inputs, can_run) for member in stage.members]
        values += [value for branch in branches for value in branch]
        if inputs := [branch[-1] for branch in branches]:
            can_run = None not in inputs
    return values


@pytest.mark.parametrize("backend", ["backend.PgQueueBackend", "testing.ImmediateBackend"])
@examples
@given(workflow=WORKFLOWS)
def test_results_match_a_direct_evaluation(backend: str, workflow: Workflow) -> None:
    with override_settings(TASKS={"default": {"BACKEND": f"django_pgqueue.{backend}"}}):
        results = workflow.enqueue()
        if backend.endswith("PgQueueBackend"):
            run_jobs(raise_errors=False)
        values = [None if each.status == TaskResultStatus.FAILED else each.return_value for each in results]
    assert values == evaluate(workflow, [], can_run=True)


def build_graph(seed: int) -> tuple[Workflow, list[int | None]]:
    """Return a random acyclic graph, and each step's value, which is None if the step fails or is cancelled."""
    random = Random(seed)
    steps: list[Step] = []
    values: list[int | None] = []
    for _ in range(random.randint(2, 12)):
        number, needs = (
            random.randrange(10),
            random.sample(range(len(steps)), random.randint(0, min(len(steps), 3))),
        )
        steps.append(combine.s(number).after(*(steps[index] for index in needs)))
        inputs = [values[index] for index in needs]
        values.append(checksum(number, *inputs) if number and None not in inputs else None)
    return group(steps), values


@pytest.mark.parametrize("backend", ["backend.PgQueueBackend", "testing.ImmediateBackend"])
def test_results_of_random_graphs_match_a_direct_evaluation(backend: str) -> None:
    with override_settings(TASKS={"default": {"BACKEND": f"django_pgqueue.{backend}"}}):
        for seed in range(30):
            workflow, expected = build_graph(seed)
            results = workflow.enqueue()
            if backend.endswith("PgQueueBackend"):
                run_jobs()
            values = [
                None if each.status == TaskResultStatus.FAILED else each.return_value for each in results
            ]
            assert values == expected, f"seed {seed}"


def test_stages_of_random_graphs_are_in_dependency_order() -> None:
    for seed in range(30):
        assert_stages_follow_dependencies(build_graph(seed)[0])


@examples
@given(workflow=WORKFLOWS)
def test_connected_jobs_show_the_same_stages_in_dependency_order(workflow: Workflow) -> None:
    assert_stages_follow_dependencies(workflow)


@mock.patch.object(workflows, "MAX_ADJACENT_STAGES", 100)
def assert_stages_follow_dependencies(workflow: Workflow) -> None:
    ids = workflow.enqueue().ids
    dependencies = Prerequisite.objects.filter(job_id__in=ids).values_list("depends_on_id", "job_id")
    connected: dict[int, set[int]] = {}
    for earlier, later in dependencies:
        merged = connected.get(earlier, {earlier}) | connected.get(later, {later})
        connected |= dict.fromkeys(merged, merged)
    stages = {pk: workflows.get_workflow_progress(pk, using="default").stages for pk in connected}
    positions = {pk: [stage.is_current for stage in stages[pk]].index(True) for pk in connected}
    for pk, others in connected.items():
        before = [positions[earlier] for earlier, later in dependencies if later == pk]
        assert positions[pk] == max(before, default=-1) + 1
        totals = dict(enumerate(stage.total for stage in stages[pk]))
        assert totals == Counter(positions[other] for other in others)
