"""Any two features either keep both of their guarantees with a real worker, or are rejected together.

Each pair runs one slow job and two quick jobs in its own queue. The worker has free slots, so only the features
keep these jobs from starting immediately and together.
"""

import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from itertools import combinations, pairwise
from typing import Any

import pytest
from django.db import transaction
from django.db.models import F
from django.db.models.functions import Now
from django.tasks.exceptions import InvalidTask
from django.utils import timezone

from django_pgqueue import Limit, Rate, chain, group, operations
from django_pgqueue.models import Job
from tests.support.harness import ProcessHarness, Row

from .pair_tasks import EXPIRES_WHILE_WAITING, work

DELAY = timedelta(seconds=1)
RATE_INTERVAL = timedelta(seconds=0.3)
TIMEOUT = timedelta(seconds=2)
PAUSE = timedelta(seconds=2.2)  # Longer than the other waits, and than the timeout.
LONG_DELAY = 2 * PAUSE
SLOW_SECONDS = 1.0  # Several rate intervals, in which unused starts must not accumulate.
MINUTE = timedelta(minutes=1)


class Scenario:
    """The jobs that exercise one pair of features."""

    def __init__(self, features: Sequence[str], harness: ProcessHarness) -> None:
        self.features = features
        self.harness = harness
        self.queue = "-".join(features)
        self.jobs = Job.objects.filter(queue=self.queue)
        self.ids: list[int] = []  # The slow job and the two quick jobs.
        self.expired_ids: list[int] = []  # An expired job and, in a workflow, the step after it.
        self.step_before = self.step_after = 0
        self.resumed_at = 0.0
        self.long_delayed_id = 0  # A job whose delay outlasts the pause, which hides a shorter delay.

    def build_task(self) -> Any:
        concurrency = 1 if "concurrency" in self.features else None
        rate = Rate(1, per=RATE_INTERVAL) if "rate" in self.features else None
        return work.using(
            queue_name=self.queue,
            unique_key="{key}" if "unique" in self.features else None,
            unique_until="start" if "start" in self.features else None,
            on_duplicate="replace" if "replace" in self.features else None,
            limit=Limit(self.queue, concurrency, rate) if concurrency or rate else None,
            expires=60 * MINUTE if "expiry" in self.features else None,
            run_after=DELAY if "delay" in self.features else None,
            timeout=TIMEOUT if "timeout" in self.features else None,
        )

    def enqueue(self) -> None:
        # A delay counts from the start of the INSERT, which is slightly earlier than the job's enqueued_at.
        self.requested_at = timezone.now()
        task, plain = self.build_task(), work.using(queue_name=self.queue)
        calls = [
            (seconds, f"{self.queue}-{number}" if "unique" in self.features else None)
            for number, seconds in enumerate([600 if "timeout" in self.features else SLOW_SECONDS, 0, 0])
        ]
        short_lived = task.using(expires=MINUTE) if "expiry" in self.features else task
        if "expiry" in self.features:  # The expired job comes first, so that it could hold up a limit.
            if "workflow" in self.features:
                self.expired_ids = list(chain(short_lived.s(), plain.s()).enqueue().ids)
            else:
                self.expired_ids = [int(short_lived.enqueue(key=f"{self.queue}-expired").id)]
        if "workflow" in self.features:
            workflow = chain(plain.s(SLOW_SECONDS), group(task.s(*call) for call in calls), plain.s())
            self.step_before, *self.ids, self.step_after = workflow.enqueue().ids
        else:
            if "unique" in self.features:
                short_lived.enqueue_many(calls)
            self.ids = [int(task.enqueue(*call).id) for call in calls]
        if "expiry" in self.features and {"concurrency", "paused"}.intersection(self.features):
            self.expired_ids.append(int(task.using(headers=EXPIRES_WHILE_WAITING).enqueue().id))
        if {"delay", "paused"}.issubset(self.features):
            self.long_delayed_id = int(task.using(run_after=LONG_DELAY).enqueue().id)
        self.jobs.update(expires_at=F("expires_at") - 2 * MINUTE)

    def get_attempts(self, *job_ids: int) -> list[Row]:
        attempts = [note for note in self.harness.notes("attempt") if note["job"] in job_ids]
        return sorted(attempts, key=lambda attempt: attempt["claimed"])


def assert_no_job_is_lost(scenario: Scenario) -> None:
    assert {job.state for job in scenario.jobs.exclude(pk__in=scenario.expired_ids)} == {"done"}
    attempts = [len(scenario.get_attempts(job_id)) for job_id in scenario.ids]
    assert attempts == [2 if "timeout" in scenario.features else 1, 1, 1]


def assert_duplicates_create_no_jobs(scenario: Scenario) -> None:
    assert {job.pk for job in scenario.jobs.all()} == {*scenario.ids, *scenario.expired_ids}


def assert_attempts_do_not_overlap(scenario: Scenario) -> None:
    for earlier, later in pairwise(scenario.get_attempts(*scenario.ids)):
        assert later["started"] >= earlier["ended"]


def assert_starts_keep_to_rate(scenario: Scenario) -> None:
    for earlier, later in pairwise(scenario.get_attempts(*scenario.ids)):
        assert later["claimed"] - earlier["claimed"] >= RATE_INTERVAL.total_seconds() - 0.001


def assert_expired_job_never_starts(scenario: Scenario) -> None:
    assert {job.state for job in scenario.jobs.filter(pk__in=scenario.expired_ids)} == {"cancelled"}
    assert scenario.get_attempts(*scenario.expired_ids) == []


def assert_jobs_wait_for_delay(scenario: Scenario) -> None:
    for job in scenario.jobs.filter(pk__in=scenario.ids):
        step_before = scenario.jobs.filter(pk=scenario.step_before).first()
        assert job.started_at >= (step_before.finished_at if step_before else scenario.requested_at) + DELAY
    if "paused" in scenario.features:
        assert scenario.jobs.get(pk=scenario.long_delayed_id).started_at >= scenario.requested_at + LONG_DELAY


def assert_only_slow_attempt_times_out(scenario: Scenario) -> None:
    failures = [[kind for _, kind, _ in scenario.harness.failures(job_id)] for job_id in scenario.ids]
    assert failures == [["timeout"], [], []]
    attempt = scenario.get_attempts(scenario.ids[0])[0]
    assert attempt["ended"] - attempt["claimed"] >= TIMEOUT.total_seconds()


def assert_steps_run_in_order(scenario: Scenario) -> None:
    (before,), (after,) = map(scenario.get_attempts, (scenario.step_before, scenario.step_after))
    for attempt in scenario.get_attempts(*scenario.ids):
        assert before["ended"] <= attempt["started"] <= attempt["ended"] <= after["started"]


def assert_jobs_wait_for_resume(scenario: Scenario) -> None:
    assert scenario.get_attempts(scenario.step_before, *scenario.ids)[0]["started"] >= scenario.resumed_at


GUARANTEES: dict[str, Callable[[Scenario], None]] = {
    "unique": assert_duplicates_create_no_jobs,
    "concurrency": assert_attempts_do_not_overlap,
    "rate": assert_starts_keep_to_rate,
    "expiry": assert_expired_job_never_starts,
    "delay": assert_jobs_wait_for_delay,
    "timeout": assert_only_slow_attempt_times_out,
    "workflow": assert_steps_run_in_order,
    "paused": assert_jobs_wait_for_resume,
}
PAIRS = list(combinations(GUARANTEES, 2))
REJECTED = {("unique", "workflow"): "cannot be a workflow step with a unique_key"}
# The pairs with a unique key again, with unique_until="start" and with on_duplicate="replace".
UNIQUE_VARIANTS = [
    (*pair, variant)
    for pair in PAIRS
    if "unique" in pair and pair not in REJECTED
    for variant in ("start", "replace")
]


def run_scenarios(scenarios: Sequence[Scenario], harness: ProcessHarness, pool: str) -> None:
    """Start a worker, enqueue the scenarios' jobs, and wait until all of them have finished."""
    paused = [scenario for scenario in scenarios if "paused" in scenario.features]
    for scenario in paused:
        operations.pause_queue(scenario.queue)
    flags = ("--pool", pool, "--concurrency", str(len(scenarios) + 2), "--lease", "60")
    harness.worker(*flags, settings={"tasks": {"TIMEOUT_GRACE": 10}})  # A timed-out job still runs queries.
    harness.wait_state(int(work.enqueue().id), "done")  # A slow startup must not hide a missing delay.
    for scenario in scenarios:
        with transaction.atomic():
            scenario.enqueue()
    if paused:
        harness.wait_state(int(work.using(run_after=PAUSE).enqueue().id), "done")
    for scenario in paused:
        scenario.jobs.filter(headers__contains=EXPIRES_WHILE_WAITING).update(expires_at=Now())
        scenario.resumed_at = time.time()
        operations.resume_queue(scenario.queue)
    harness.wait(
        lambda: not Job.objects.unfinished().exists(),
        lambda: f"these jobs finish: {list(Job.objects.unfinished().values_list('queue', 'state'))}",
    )


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("pairs", "pool"),
    [
        pytest.param(PAIRS, "threads", id="all-threads"),  # The pairs mostly wait, so they share a worker.
        pytest.param(UNIQUE_VARIANTS, "threads", id="unique-variants"),
        *(pytest.param([pair], "processes", id="-".join(pair), marks=pytest.mark.nightly) for pair in PAIRS),
    ],
)
def test_every_supported_pair_of_features_works_together(
    pairs: list[tuple[str, ...]], pool: str, harness: ProcessHarness, settings: Any
) -> None:
    settings.TASKS = {"default": {**settings.TASKS["default"], "QUEUES": []}}
    for pair in REJECTED.keys() & pairs:
        with pytest.raises(InvalidTask, match=REJECTED[pair]):
            Scenario(pair, harness).enqueue()
        assert not Job.objects.exists()
    scenarios = [Scenario(pair, harness) for pair in pairs if pair not in REJECTED]
    run_scenarios(scenarios, harness, pool)
    violations = []
    for scenario in scenarios:
        for check in (assert_no_job_is_lost, *(GUARANTEES[feature] for feature in scenario.features[:2])):
            try:
                check(scenario)
            except AssertionError as error:
                violations.append(f"{scenario.queue}: {check.__name__}: {error}")
    assert not violations, "\n".join(violations)
