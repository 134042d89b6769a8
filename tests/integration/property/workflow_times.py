"""The manual's rules for when a workflow step may start, for the workflow state machine.

The rules come from docs/topics/workflows.md and docs/howto/managing-jobs.md. The calendar counts days itself and never
reads a job's times, so it notices if the queue loses one.
"""

from dataclasses import dataclass, field

from tests.integration.property.workflow_invariants import (
    DELAY_DAYS,
    EXPIRY_DAYS,
    START_DAYS,
    UNFINISHED,
    DependencyMap,
    Jobs,
)


@dataclass
class StepTimes:
    """The days between which a step may start."""

    start_day: int
    delay_days: int
    expiry_day: int | None
    # The day on which each prerequisite last finished, if the step's delay counts from it.
    finish_days: dict[int, int] = field(default_factory=dict)
    has_waited: bool = False  # Whether the step's wait has ended, or an operator has replaced it.
    is_restored: bool = False


@dataclass
class Calendar:
    """The current day, and the times that were requested for each step."""

    today: int = 0
    steps: dict[int, StepTimes] = field(default_factory=dict)

    def add_step(self, job_id: int, *, kind: str) -> None:
        self.steps[job_id] = StepTimes(
            start_day=self.today + (START_DAYS if kind == "timed" else 0),
            delay_days=DELAY_DAYS if kind == "later" else 0,
            expiry_day=self.today + EXPIRY_DAYS if kind == "expires" else None,
        )

    def reschedule(self, job_id: int, days: int, *, waits: bool) -> None:
        """Record a time that an operator chose. A step that waits for prerequisites keeps its delay."""
        step = self.steps[job_id]
        step.start_day = self.today + days
        if step.expiry_day is not None and step.expiry_day <= step.start_day:
            step.expiry_day = None
        if not waits:
            step.finish_days, step.has_waited = {}, True

    def check_change(self, before: Jobs, now: Jobs, needs: DependencyMap, *, selected: set[int]) -> None:
        """Follow the change between two snapshots, and check the steps that could start during it."""
        was_unfinished = {
            job_id for job_id in now if job_id not in before or before[job_id].state in UNFINISHED
        }
        is_unfinished = {job_id for job_id, job in now.items() if job.state in UNFINISHED}
        finished, retried = was_unfinished - is_unfinished, is_unfinished - was_unfinished
        for job_id, job in now.items():
            step, old = self.steps[job_id], before.get(job_id)
            need_ids = {need.job_id for need in needs.get(job_id, ())}
            if old is None and not need_ids:  # A first step's delay counts from the enqueue.
                step.start_day += step.delay_days
            if job_id in retried:
                step.has_waited, step.is_restored = False, job_id not in selected
                assert step.is_restored or not job.is_late, "a selected job has kept its expiry"
                step.expiry_day = step.expiry_day if step.is_restored else None
            elif need_ids & retried and job.state == "scheduled" and job.attempts == 0:  # Not a backoff.
                step.has_waited = False
            if not step.has_waited or job_id not in was_unfinished:
                step.finish_days |= dict.fromkeys(need_ids & finished, self.today)
            step.finish_days = {need: day for need, day in step.finish_days.items() if need in now}

            is_claimed = job.generation > (old.generation if old else 0)
            if is_claimed or job.state == "ready":
                self.check_step_is_not_early(job_id)
                step.has_waited = True
            if is_claimed:
                self.check_restored_step_is_not_late(job_id)
                step.expiry_day = None  # It applies only to the first attempt.

    def check_step_is_not_early(self, job_id: int) -> None:
        step = self.steps[job_id]
        assert self.today >= step.start_day, "a step can start before its time"
        assert all(self.today >= day + step.delay_days for day in step.finish_days.values()), (
            "a step can start before its delay has passed"
        )

    def check_restored_step_is_not_late(self, job_id: int) -> None:
        step = self.steps[job_id]
        if step.is_restored and step.expiry_day is not None:
            assert self.today < step.expiry_day, "a restored step started after its expiry"
