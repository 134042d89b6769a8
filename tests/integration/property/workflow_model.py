"""The manual's rules for graphs, growth, cancellation and compensation, without a database.

The rules come from docs/topics/workflows.md. The model never reads the queue's dependencies.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import count
from random import Random

UNFINISHED = ("blocked", "ready")
UNSUCCESSFUL = ("failed", "cancelled")
NAMES = count(1)


@dataclass(eq=False)
class ModelStep:
    """A step. It returns its `name`, unless it returns a graph."""

    needs: list[ModelStep]  # In the order of `context.results`.
    runs_anyway: bool = False
    name: int = field(default_factory=lambda: next(NAMES))
    state: str = "blocked"
    is_deleted: bool = False
    is_skipped: bool = True  # Until it becomes ready.
    returned: Graph | None = None

    def iter_awaited(self) -> Iterator[ModelStep]:
        """Yield the steps that a later step waits for in place of this one."""
        if self.returned is None:
            yield self
        else:
            for step in self.returned.ends:
                yield from step.iter_awaited()

    @property
    def awaited(self) -> list[ModelStep]:
        """The steps that this step waits for."""
        return [step for need in self.needs for step in need.iter_awaited()]

    @property
    def has_unfinished_ancestor(self) -> bool:
        """Whether a step that this one depends on, directly or through steps that never ran, is unfinished."""
        return any(
            step.state in UNFINISHED or (step.is_skipped and step.has_unfinished_ancestor)
            for step in self.awaited
        )

    @property
    def source(self) -> ModelStep:
        """The step whose own result a later step receives for this one."""
        return self.returned.last.source if self.returned and self.returned.last else self

    @property
    def value(self) -> int | None:
        """The step's entry in the `context.results` of a later step."""
        step = self.source
        return step.name if step.state == "done" and not step.returned and not step.is_deleted else None


@dataclass
class Graph:
    """A group whose members can name earlier ones in `after()`, and perhaps a last step."""

    members: list[ModelStep]
    last: ModelStep | None

    @classmethod
    def draw(cls, random: Random) -> Graph:
        members: list[ModelStep] = []
        for _ in range(random.randint(1, 3)):
            needs = random.sample(members, random.randint(0, len(members)))
            members.append(ModelStep(needs, runs_anyway=random.random() < 0.3))
        return cls(members, ModelStep(members, random.random() < 0.4) if random.random() < 0.6 else None)

    @property
    def steps(self) -> list[ModelStep]:
        return [*self.members, self.last] if self.last else self.members

    @property
    def ends(self) -> list[ModelStep]:
        return [self.last] if self.last else self.members


@dataclass
class WorkflowModel:
    """One workflow with an `on_failure` step."""

    steps: list[ModelStep]
    is_settled: bool = False
    is_undone: bool = False

    def select(self, *states: str) -> list[ModelStep]:
        return [step for step in self.steps if step.state in states and not step.is_deleted]

    def update_blocked_steps(self) -> None:
        """Cancel the steps that need an unsuccessful one, and make ready those that have nothing to wait for."""
        has_changed = True
        while has_changed:
            has_changed = False
            for step in self.select("blocked"):
                states = {each.state for each in step.awaited}
                if not step.runs_anyway and not states.isdisjoint(UNSUCCESSFUL):
                    step.state, has_changed = "cancelled", True
                elif not step.has_unfinished_ancestor:
                    step.state, step.is_skipped = "ready", False

    def grow(self, step: ModelStep, graph: Graph) -> None:
        step.state, step.returned = "done", graph
        self.steps += graph.steps

    def delete(self, step: ModelStep) -> None:
        """Delete a step. One that has not succeeded counts as cancelled."""
        step.is_deleted = True
        step.state = "done" if step.state == "done" else "cancelled"

    def cancel(self) -> int:
        steps = self.select(*UNFINISHED)
        for step in steps:
            step.state = "cancelled"
        return len(steps)

    def retry(self) -> None:
        """Retry every unsuccessful step at once."""
        for step in () if self.is_undone else self.select(*UNSUCCESSFUL):
            step.state, step.is_skipped = "blocked", True

    def settle(self) -> None:
        """Decide on the `on_failure` step, once, after all steps have finished."""
        if not self.is_settled and not self.select(*UNFINISHED):
            self.is_settled = True
            self.is_undone = any(step.state != "done" for step in self.steps)
