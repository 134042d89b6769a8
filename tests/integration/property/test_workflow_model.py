"""Compare random graphs that grow, fail, and are cancelled, retried, deleted and pruned with the reference model."""

import os
from collections import Counter
from datetime import timedelta
from random import Random
from typing import Any
from unittest import mock

import pytest

from django_pgqueue import DoNotRetry, JobContext, get_workflow, group, operations, task
from django_pgqueue.constants import SETTLE_TASK
from django_pgqueue.maintenance.prune import count_prunable_jobs
from django_pgqueue.models import Job
from django_pgqueue.tasks.workflows import Step, Workflow
from django_pgqueue.testing import run_jobs
from tests.integration.property.workflow_model import (
    UNFINISHED,
    UNSUCCESSFUL,
    Graph,
    ModelStep,
    WorkflowModel,
)
from tests.support.pruning import build_job_pruner, prune_until_done

SEEDS = int(os.environ.get("PROPERTY_EXAMPLES", "12"))
STEPS = 30
CHOSEN = "reports"  # The queue to which a job is moved, so that it runs alone.

plans: dict[int, Any] = {}  # What each step will return or raise.
received: dict[int, list[Any]] = {}


@task(takes_context=True)
def act(context: JobContext, name: int) -> Any:
    received[name] = list(context.results)
    if (plan := plans.pop(name)) is DoNotRetry:
        raise DoNotRetry
    return plan


@task
def undo() -> None:
    """Do nothing."""


def build_workflow(graph: Graph) -> Workflow:
    steps: dict[ModelStep, Step] = {}
    for each in graph.members:
        steps[each] = act.s(each.name).after(*(steps[need] for need in each.needs))
    workflow = group(group([]).then(step, run_anyway=each.runs_anyway) for each, step in steps.items())
    return (
        workflow.then(act.s(graph.last.name), run_anyway=graph.last.runs_anyway) if graph.last else workflow
    )


class Simulation:
    """Applies each action to the queue and to the model."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        graph = Graph.draw(self.random)
        self.model = WorkflowModel([*graph.steps])
        self.id = build_workflow(graph).enqueue(on_failure=undo.s()).ids[0]
        self.jobs = Job.objects.in_workflow(self.id)

    def pick(self, steps: list[ModelStep]) -> list[tuple[ModelStep, Job]]:
        return [
            (step, self.jobs.get(payload__args=[step.name]))
            for step in self.random.sample(steps, bool(steps))
        ]

    def run_alone(self, job: Job) -> None:
        operations.move(job, queue=CHOSEN)
        assert len(run_jobs(queue=CHOSEN)) == 1
        Job.objects.filter(pk=job.pk).update(queue="default")

    def run_step(self, how: str) -> None:
        for step, job in self.pick(self.model.select("ready")):
            expected = [need.value for need in step.needs]
            if how == "grow":
                self.model.grow(step, graph := Graph.draw(self.random))
                plans[step.name] = build_workflow(graph)
            else:
                step.state, plans[step.name] = how, DoNotRetry if how == "failed" else step.name
            self.run_alone(job)
            assert received.pop(step.name) == expected

    def succeed(self) -> None:
        self.run_step("done")

    def fail(self) -> None:
        self.run_step("failed")

    def grow(self) -> None:
        self.run_step("grow")

    def cancel_job(self) -> None:
        for step, job in self.pick(self.model.select(*UNFINISHED)):
            step.state = "cancelled"
            assert operations.cancel(job)

    def cancel_workflow(self) -> None:
        if self.jobs.exists():
            assert get_workflow(self.id).cancel() == self.model.cancel()

    def cancel_queue(self) -> None:
        jobs = Job.objects.filter(queue="default").exclude(task=undo.module_path).unfinished()
        result = operations.cancel(jobs)
        assert (result.changed, result.skipped) == (self.model.cancel(), {})

    def repeat_all_but_the_steps(self) -> None:
        """Select what a retry of the queue's done jobs would find once the steps were gone."""
        jobs = Job.objects.filter(state="done").exclude(task__in=[act.module_path, undo.module_path])
        assert str(operations.retry(jobs, include_done=True)) == "0 jobs changed; no jobs were selected"

    def delete_job(self) -> None:
        """Delete any job, except a done one whose result another step may still need."""
        needed = {
            need.source for step in self.model.select(*UNFINISHED, *UNSUCCESSFUL) for need in step.needs
        }
        done = [step for step in self.model.select("done") if step not in needed]
        for step, job in self.pick(
            done if self.random.random() < 0.7 else self.model.select(*UNFINISHED, *UNSUCCESSFUL)
        ):
            self.model.delete(step)
            assert operations.delete(job)

    def retry(self) -> None:
        if not any(step.is_deleted and step.state != "done" for step in self.model.steps):
            self.model.retry()
            operations.retry(Job.objects.exclude(task=undo.module_path))

    def prune(self) -> None:
        """Prune without any retention. The `on_failure` step never runs here, so it keeps its workflow."""
        bound, before = self.random.choice([3, 1000]), Job.objects.count()
        pruner = build_job_pruner(timedelta(0), timedelta(0), page=self.random.choice([2, 2000]))
        with mock.patch("django_pgqueue.maintenance.prune.MAX_GROWN_WORKFLOW_JOBS", bound):
            assert count_prunable_jobs(pruner.rules, using="default").total() == prune_until_done(pruner)
        names = set(self.jobs.values_list("payload__args__0", flat=True))
        gone = [step for step in self.model.steps if not step.is_deleted and step.name not in names]
        if self.model.is_settled and not self.model.is_undone:
            assert not Job.objects.exists()
        elif gone:
            assert before > bound and self.model.select(*UNFINISHED)
            assert any(step.returned for step in self.model.steps)
            needed = {
                need.source for step in self.model.select(*UNFINISHED, *UNSUCCESSFUL) for need in step.needs
            }
            assert all(step.state == "done" and step not in needed for step in gone)
        for step in gone:
            self.model.delete(step)

    def settle(self) -> None:
        for job in Job.objects.filter(workflow_id=self.id, task=SETTLE_TASK).unfinished():
            if not job.awaits_prerequisites:
                operations.run_now(job)
                self.run_alone(job)
        self.model.settle()

    def check(self) -> None:
        self.model.update_blocked_steps()
        expected = {step.name: step.state for step in self.model.steps if not step.is_deleted}
        assert dict(self.jobs.values_list("payload__args__0", "state")) == expected
        assert not expected or get_workflow(self.id).counts == Counter(expected.values())
        assert Job.objects.filter(task=undo.module_path).count() == self.model.is_undone


ACTIONS = {
    "succeed": 10,
    "grow": 4,
    "fail": 2,
    "cancel_job": 1,
    "cancel_workflow": 1,
    "cancel_queue": 1,
    "repeat_all_but_the_steps": 1,
    "delete_job": 2,
    "retry": 4,
    "prune": 4,
    "settle": 2,
}


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("seed", range(SEEDS))
def test_random_actions_on_a_growing_graph_match_the_reference_model(seed: int) -> None:
    simulation = Simulation(seed)
    simulation.check()
    for name in simulation.random.choices(list(ACTIONS), list(ACTIONS.values()), k=STEPS):
        getattr(simulation, name)()
        simulation.check()
    while simulation.model.select(*UNFINISHED):
        simulation.succeed()
        simulation.check()
    simulation.settle()
    simulation.check()
    assert not Job.objects.unfinished().exclude(task=undo.module_path).exists()
    simulation.prune()
