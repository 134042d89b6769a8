"""Flows in any order of what workers, operators and crashes do: none goes on too early, and none stands still.

Two workers do what the loop of a real one does, with its own parts; a step may end between a commit and the next word.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection
from django.db.models.functions import Now
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from django_pgqueue import group, operations
from django_pgqueue.jobs import claim, outcomes
from django_pgqueue.maintenance import promote
from django_pgqueue.maintenance.expire import ExhaustedJobFinalizer, JobExpirer
from django_pgqueue.models import Job
from django_pgqueue.monitoring.audit import audit
from django_pgqueue.policies.workflows import WorkflowScanner
from django_pgqueue.tasks.workflows import Workflow
from tests.integration.property.flowing import (
    LIVE,
    TASKS,
    Jobs,
    check_change,
    look,
    needs_of_all,
    wait_in_vain,
)
from tests.integration.property.hands import Hands
from tests.integration.property.sessions import Session
from tests.integration.property.test_any_order import (
    CLEAN,
    FEW,
    HOUR,
    MANY,
    STEPS,
    Sessions,
    committed,
    ending_of,
    picks,
    rolled_back,
    run,
    timedelta_ago,
)
from tests.support.rows import build_job_pruner, prune_until_done

ENDED = ("done", "failed", "cancelled")
links = st.tuples(
    st.lists(st.sampled_from([*TASKS, "plain", "plain"]), min_size=0, max_size=3),
    st.sampled_from(["cancel", "cancel", "run"]),
)
workers = st.integers(0, 1)


class AnyOrderOfFlows(RuleBasedStateMachine):
    """Does not foresee each state: it looks at what changed, and whether that was right."""

    pool: Sessions

    def __init__(self) -> None:
        super().__init__()
        self.number = 0
        self.hands = [self.new_hands(), self.new_hands()]
        self.open: int | None = None  # the worker whose commit has not come yet
        self.before: Jobs = {}
        self.retried: int | None = None
        self.may_crash = self.needs_sweep = False
        self.third.do(lambda: connection.cursor().execute(CLEAN))

    def teardown(self) -> None:
        """Let everything end, by the workers alone if none has crashed; nobody may be left waiting."""
        if self.open is not None:
            self.finish(commits=True)
        if not self.needs_sweep:
            self.work_off(sweeps=False)
            assert self.third.do(lambda: Job.objects.filter(state__in=LIVE).count()) == 0
        self.work_off(sweeps=True)
        left = self.third.do(
            lambda: list(Job.objects.filter(state__in=LIVE).values("pk", "state", "awaits_prerequisites"))
        )
        assert left == []

    # tools

    @property
    def third(self) -> Session:
        """The session of operators and upkeep."""
        return self.pool.all[2]

    def new_hands(self) -> Hands:
        self.number += 1
        return Hands(f"worker-{self.number}")

    def on(self, worker: int, work: Callable[[], Any]) -> Any:
        return self.pool.all[worker].do(work)

    def pick(self, pick: int, *states: str) -> int | None:
        found = [job_id for job_id, job in sorted(self.before.items()) if job.state in states]
        return found[pick % len(found)] if found else None

    # flows in

    @initialize(given=st.lists(links, min_size=2, max_size=4), may_crash=st.booleans())
    def begin(self, given: list[tuple[list[str], str]], may_crash: bool) -> None:
        self.may_crash = may_crash
        self.enqueue(given)

    @precondition(lambda self: self.open is None)
    @rule(given=st.lists(links, min_size=1, max_size=4))
    def enqueue(self, given: list[tuple[list[str], str]]) -> None:
        flow: Workflow | None = None
        for names, on_failure in given:
            steps = group(TASKS[name].s() for name in names)
            flow = steps if flow is None else flow.then(steps, on_failure=on_failure)
        if flow is not None and any(names for names, _ in given):
            self.third.do(flow.enqueue)

    # workers

    @rule(worker=workers, free=st.integers(0, 4))
    def exchange(self, worker: int, free: int) -> None:
        if worker != self.open:
            self.on(worker, lambda: self.hands[worker].exchange(free))
            self.on(worker, self.hands[worker].conclude)

    @precondition(lambda self: self.open is None)
    @rule(worker=workers, free=st.integers(0, 4))
    def exchange_and_commit_later(self, worker: int, free: int) -> None:
        self.on(worker, lambda: connection.set_autocommit(False))
        self.open = worker
        self.on(worker, lambda: self.hands[worker].exchange(free))

    @precondition(lambda self: self.open is not None)
    @rule(commits=st.booleans())
    def finish(self, commits: bool) -> None:
        worker, self.open = self.open, None
        assert worker is not None
        commits = commits or not self.may_crash
        self.on(worker, committed if commits else rolled_back)
        if commits:
            self.on(worker, self.hands[worker].conclude)
        else:
            self.crash(worker)

    @precondition(lambda self: self.may_crash)
    @rule(worker=workers, free=st.integers(0, 4))
    def exchange_and_crash(self, worker: int, free: int) -> None:
        """After the commit, before the second look."""
        if worker != self.open:
            self.on(worker, lambda: self.hands[worker].exchange(free))
            self.crash(worker)

    def crash(self, worker: int) -> None:
        name = self.hands[worker].name
        self.hands[worker] = self.new_hands()
        self.needs_sweep = True
        running = self.third.do(lambda: [*Job.objects.running().values_list("pk", "worker_ids")])
        lost = Job.objects.filter(pk__in=[pk for pk, workers in running if workers[-1] == name])
        self.third.do(lambda: lost.update(lease_until=timedelta_ago()))

    @rule(
        worker=workers,
        picked=st.lists(picks, min_size=1, max_size=3),
        how=st.sampled_from(
            ["complete", "complete", "complete", "fail", "fail_now", "fail_later", "release"]
        ),
    )
    def jobs_end(self, worker: int, picked: list[int], how: str) -> None:
        for pick in picked:
            if running := self.hands[worker].running:
                holding = running[pick % len(running)]
                self.hands[worker].registry.submit_outcome(holding, ending_of(holding.lease, how))

    @precondition(lambda self: self.open is None)
    @rule(pick=picks)
    def lease_runs_out(self, pick: int) -> None:
        """Its worker lives, and will hear that it is another one's."""
        job_id = self.pick(pick, "running")
        self.third.do(lambda: Job.objects.filter(pk=job_id).update(lease_until=timedelta_ago()))

    @rule(worker=workers)
    def reclaim(self, worker: int) -> None:
        if worker != self.open:
            name = self.hands[worker].name
            self.hands[worker].hold(self.on(worker, lambda: claim.reclaim(worker=name, limit=2, lease=HOUR)))

    # upkeep

    @rule()
    def exhaust(self) -> None:
        self.third.do(ExhaustedJobFinalizer(using="default").run_once)

    @rule()
    def sweep(self) -> None:
        self.third.do(WorkflowScanner(using="default").run_once)

    @precondition(lambda self: self.open is None)
    @rule(column=st.sampled_from(["run_after", "expires_at"]))
    def time_passes(self, column: str) -> None:
        def work() -> None:
            waiting = Job.objects.filter(
                state__in=("scheduled", "blocked", "ready"), **{f"{column}__gt": Now()}
            )
            waiting.update(**{column: timedelta_ago()})
            promote.promote()
            JobExpirer(using="default").run_once()

        self.third.do(work)

    @rule(at_once=st.booleans())
    def prune(self, at_once: bool) -> None:
        """Whoever waits still finds what it needs."""
        needed = {
            need.job_id
            for job_id, needs in self.third.do(needs_of_all).items()
            for need in needs
            if job_id in self.before and self.before[job_id].state in LIVE
        }
        there = needed & self.before.keys()
        self.third.do(lambda: prune_until_done(build_job_pruner(timedelta(0), timedelta(0) if at_once else HOUR, page=3)))
        assert there <= self.third.do(lambda: {*Job.objects.values_list("pk", flat=True)})

    # operators

    @precondition(lambda self: self.open is None)
    @rule(
        pick=picks,
        operation=st.sampled_from(["cancel", "retry", "retry", "run_now", "delete", "reschedule"]),
    )
    def operate(self, pick: int, operation: str) -> None:
        states = ENDED if operation == "retry" else LIVE
        job_id = self.pick(pick, *states) if operation != "delete" else self.pick(pick, *LIVE, *ENDED)
        if job_id is None:
            return
        given = [timedelta(0)] if operation == "reschedule" else []
        self.third.do(lambda: getattr(operations, operation)(job_id, *given))
        if operation == "retry":
            self.retried = job_id
            # A job may also need one that nobody has retried: that is the sweep's.
            self.needs_sweep = self.needs_sweep or self.third.do(lambda: wait_in_vain(look(), needs_of_all()))

    # what must hold after every step

    @invariant()
    def only_those_go_on_or_are_cancelled_that_should(self) -> None:
        now, needs = self.third.do(lambda: (look(), needs_of_all()))
        check_change(self.before, now, needs)
        done = {job_id for job_id, job in self.before.items() if job.state == "done"} - {self.retried}
        assert all(now[job_id].state == "done" for job_id in done & now.keys()), "a job runs twice"
        self.before, self.retried = now, None

    @invariant()
    def the_audit_finds_nothing(self) -> None:
        assert (
            self.third.do(lambda: [(found.invariant.name, found.ids) for found in audit() if found.ids]) == []
        )

    # the end

    def work_off(self, *, sweeps: bool) -> None:
        """Let the workers end all that can end."""
        for _ in range(60):
            self.time_passes("run_after")
            self.exhaust()
            for worker in (0, 1):
                self.reclaim(worker)
                self.exchange(worker, 20)
                for holding in self.hands[worker].running:
                    self.hands[worker].registry.submit_outcome(
                        holding, outcomes.AttemptOutcome.done(holding.lease)
                    )
                self.exchange(worker, 0)
            if sweeps:
                self.sweep()
            self.only_those_go_on_or_are_cancelled_that_should()
            if not any(job.state in LIVE for job in self.before.values()):
                return


@pytest.mark.slow
@pytest.mark.timeout(max(120, MANY * STEPS // 5))
@pytest.mark.parametrize(
    "examples", [pytest.param(FEW // 2, id="few"), pytest.param(MANY, id="many", marks=pytest.mark.nightly)]
)
@pytest.mark.django_db(transaction=True)
def test_no_flow_goes_on_too_early_and_none_stands_still(examples: int) -> None:
    run(AnyOrderOfFlows, examples)
