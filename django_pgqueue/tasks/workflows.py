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
    from ..jobs.results import FlowResults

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

    def then(self, *parts: Part, on_failure: OnFailure = "cancel") -> Flow:
        """Return a flow that begins with this step: see `Flow.then`."""
        return chain(self).then(*parts, on_failure=on_failure)


class Link(NamedTuple):
    """Steps that wait for nothing but the link before; with `allow_failure` whatever becomes of that."""

    steps: tuple[Step, ...]
    allow_failure: bool = False


@dataclass(frozen=True, slots=True)
class Flow:
    """Links of steps, each of which needs all steps of the link before. `enqueue()` makes a job of each step."""

    links: tuple[Link, ...]

    def then(self, *parts: Part, on_failure: OnFailure = "cancel") -> Flow:
        """Return this flow with more steps or groups, each to run once all before it are done.

        If one of those fails, or is cancelled or deleted, what follows is cancelled; with `on_failure="run"` it runs
        all the same. Raises TypeError or ValueError, naming the value, for what is no such thing.
        """
        _check(on_failure)
        links = [*self.links]
        for part in parts:
            first, *rest = chain(part).links
            links += [first._replace(allow_failure=on_failure == "run"), *rest]
        return Flow(tuple(links))

    def enqueue(self) -> FlowResults:
        """Enqueue a job for each step in the caller's transaction; return their results in order, and `last`.

        Raises InvalidTask and InvalidPayload as `task.enqueue` does, before any job is enqueued.
        """
        first = next((step for link in self.links for step in link.steps), None)
        if first is None:
            raise ValueError("a flow without a single step cannot be enqueued")
        backend: Any = first.task.get_backend()
        if not hasattr(backend, "enqueue_flow"):
            raise InvalidTask(
                f"{type(backend).__name__} knows no flows: the BACKEND of {first.task.backend!r} in TASKS must be "
                "django_pgqueue.backend.PgQueueBackend or, in tests, django_pgqueue.testing.ImmediateBackend"
            )
        results: FlowResults = backend.enqueue_flow(self)
        return results

    async def aenqueue(self) -> FlowResults:
        """Do as `enqueue`, on the thread that holds the caller's transaction."""
        return await sync_to_async(self.enqueue, thread_sensitive=True)()


def _check(on_failure: object) -> None:
    if on_failure not in ("cancel", "run"):
        raise ValueError(f'on_failure is "cancel" or "run", not {on_failure!r:.100}')


Part = Step | Flow


def step(task: Task, /, *args: Any, **kwargs: Any) -> Step:
    """Return a step of any task, also of one by `django.tasks.task`, which has no `s()`.

    Raises TypeError, naming the parameter, for a call that the function cannot take.
    """
    return Step(task, args, kwargs)


def chain(*parts: Part, on_failure: OnFailure = "cancel") -> Flow:
    """Return a flow of steps and groups, each to run once the one before is done: see `Flow.then`."""
    _check(on_failure)
    if len(parts) == 1:
        (part,) = parts
        if isinstance(part, Step):
            return Flow((Link((part,)),))
        if isinstance(part, Flow):
            return part
        raise TypeError(f"a chain is made of steps, as task.s(1), and of groups, not of {_shown(part)}")
    if not parts:
        raise ValueError("a chain needs at least one step")
    return chain(parts[0]).then(*parts[1:], on_failure=on_failure)


def group(*steps: Step | Iterable[Step]) -> Flow:
    """Return a flow of steps that wait for none of each other: given one by one, or as one iterable, maybe empty.

    A group holds steps only: let what belongs together be one task, or a chain hold the group.
    """
    given = steps[0] if len(steps) == 1 and not isinstance(steps[0], Step | Flow) else steps
    if not isinstance(given, Iterable):
        raise TypeError(f"a group is made of steps, as task.s(1), not of {_shown(given)}")
    members = []
    for member in given:
        if isinstance(member, Flow):
            raise TypeError(
                "a group holds steps only, no chain and no other group: a chain may hold the group"
            )
        if not isinstance(member, Step):
            raise TypeError(f"a group is made of steps, as task.s(1), not of {_shown(member)}")
        members.append(member)
    return Flow((Link(tuple(members)),))


def _shown(part: object) -> str:
    """Name what is no step: a task lacks only its arguments."""
    return f"the task {part.name}: write {part.name}.s()" if is_task(part) else f"{part!r:.100}"
