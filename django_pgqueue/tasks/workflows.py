"""`step()`, `chain()` and `group()`, with which projects describe jobs that depend on each other.

A workflow is only a value until its `enqueue()` method creates all of its jobs in one transaction. See
`policies.workflows`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from asgiref.sync import sync_to_async

from ..compat import InvalidTask, Task, is_task
from .arguments import check_call

if TYPE_CHECKING:
    from ..jobs.results import WorkflowResults

OnFailure = Literal["cancel", "run"]


@dataclass(frozen=True, slots=True)
class Step:
    """One call of a task, to be a job of a flow: `task.s(…)`, or `step(task, …)` for a task of Django's own."""

    task: Task
    args: tuple[Any, ...] = field(default=(), repr=False)
    kwargs: Mapping[str, Any] = field(default_factory=dict, repr=False)

    def __post_init__(self) -> None:
        if not is_task(self.task):
            raise TypeError(f"a step is made of a task, not of {self.task!r:.100}: decorate it with @task")
        check_call(self.task, self.args, self.kwargs)

    def then(self, *parts: Part, on_failure: OnFailure = "cancel") -> Workflow:
        """Return a flow that begins with this step: see `Workflow.then`."""
        return chain(self).then(*parts, on_failure=on_failure)


class WorkflowStage(NamedTuple):
    """Steps that can run concurrently. With `allow_failure`, they run even if the previous stage fails."""

    steps: tuple[Step, ...]
    allow_failure: bool = False


@dataclass(frozen=True, slots=True)
class Workflow:
    """A sequence of stages, each of which waits for the previous one. `enqueue()` creates a job per step."""

    stages: tuple[WorkflowStage, ...]

    def then(self, *parts: Part, on_failure: OnFailure = "cancel") -> Workflow:
        """Return this flow with more steps or groups, each to run once all before it are done.

        If one of those fails, or is cancelled or deleted, what follows is cancelled; with `on_failure="run"` it runs
        all the same. Raises TypeError or ValueError, naming the value, for what is no such thing.
        """
        _check_on_failure(on_failure)
        stages = [*self.stages]
        for part in parts:
            first, *rest = chain(part).stages
            stages += [first._replace(allow_failure=on_failure == "run"), *rest]
        return Workflow(tuple(stages))

    def enqueue(self) -> WorkflowResults:
        """Enqueue a job for each step in the caller's transaction; return their results in order, and `last`.

        Raises InvalidTask and InvalidPayload as `task.enqueue` does, before any job is enqueued.
        """
        first = next((step for stage in self.stages for step in stage.steps), None)
        if first is None:
            raise ValueError("a flow without a single step cannot be enqueued")
        backend: Any = first.task.get_backend()
        if not hasattr(backend, "enqueue_workflow"):
            raise InvalidTask(
                f"{type(backend).__name__} knows no flows: the BACKEND of {first.task.backend!r} in TASKS must be "
                "django_pgqueue.backend.PgQueueBackend or, in tests, django_pgqueue.testing.ImmediateBackend"
            )
        results: WorkflowResults = backend.enqueue_workflow(self)
        return results

    async def aenqueue(self) -> WorkflowResults:
        """Do as `enqueue`, on the thread that holds the caller's transaction."""
        return await sync_to_async(self.enqueue, thread_sensitive=True)()


def _check_on_failure(on_failure: object) -> None:
    if on_failure not in ("cancel", "run"):
        raise ValueError(f'on_failure is "cancel" or "run", not {on_failure!r:.100}')


Part = Step | Workflow


def step(task: Task, /, *args: Any, **kwargs: Any) -> Step:
    """Return a step of any task, also of one by `django.tasks.task`, which has no `s()`.

    Raises TypeError, naming the parameter, for a call that the function cannot take.
    """
    return Step(task, args, kwargs)


def chain(*parts: Part, on_failure: OnFailure = "cancel") -> Workflow:
    """Return a flow of steps and groups, each to run once the one before is done: see `Workflow.then`."""
    _check_on_failure(on_failure)
    if len(parts) == 1:
        (part,) = parts
        if isinstance(part, Step):
            return Workflow((WorkflowStage((part,)),))
        if isinstance(part, Workflow):
            return part
        raise TypeError(f"a chain is made of steps, as task.s(1), and of groups, not of {_describe_invalid_step(part)}")
    if not parts:
        raise ValueError("a chain needs at least one step")
    return chain(parts[0]).then(*parts[1:], on_failure=on_failure)


def group(*steps: Step | Iterable[Step]) -> Workflow:
    """Return a flow of steps that wait for none of each other: given one by one, or as one iterable, maybe empty.

    A group holds steps only: let what belongs together be one task, or a chain hold the group.
    """
    items = steps[0] if len(steps) == 1 and not isinstance(steps[0], Step | Workflow) else steps
    if not isinstance(items, Iterable):
        raise TypeError(f"a group is made of steps, as task.s(1), not of {_describe_invalid_step(items)}")
    members = []
    for member in items:
        if isinstance(member, Workflow):
            raise TypeError(
                "a group holds steps only, no chain and no other group: a chain may hold the group"
            )
        if not isinstance(member, Step):
            raise TypeError(f"a group is made of steps, as task.s(1), not of {_describe_invalid_step(member)}")
        members.append(member)
    return Workflow((WorkflowStage(tuple(members)),))


def _describe_invalid_step(part: object) -> str:
    """Name what is no step: a task lacks only its arguments."""
    return f"the task {part.name}: write {part.name}.s()" if is_task(part) else f"{part!r:.100}"
