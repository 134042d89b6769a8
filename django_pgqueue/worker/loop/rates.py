"""Start a rate limit's jobs on time on a busy worker. The dispatcher calls `RatePacer` before and after each claim.

A full token bucket stops refilling, so a rate limit cannot make up for a start that is later than its burst allows.
The worker that has started a limit's latest job therefore *expects* the next one. It stops prefetching in time, and
keeps a slot free if another job would still occupy the slot when the token is due. If the other slots have stopped
taking new jobs, the free one is kept only from the queues that occupy them, so that it starves nobody.

None of this decides whether a job may start: only `policies.limits` does. The state here is a forecast, which a
rollback may leave wrong until the limit's next check. Only the worker's main loop uses this module.
"""

import math
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from ...jobs.lease import Lease
from ...jobs.running.claimed_job import ClaimedJob
from ...policies.limits import LimitUnblocker, LimitUnblockResult, RateForecast
from ..leases import LeaseRegistry
from .planning import ClaimPlan, Prefetcher, plan_claim

# How long before a token a slot may be kept free. It also bounds the waste if the expected job is cancelled.
MAX_KEPT_SECONDS = 1.0
# If no other slot has taken a job for this long, the kept slot is the only one that other queues can get.
MAX_EXCLUSIVE_SECONDS = 1.5
# How long after its token a job is still expected, for example while another worker has locked the limit.
OVERDUE_SECONDS = 0.1
# One slot cannot serve more limits than this on time.
MAX_EXPECTED_KEYS = 100


class ExpectedJob(NamedTuple):
    """The next job of a rate limit. `forecast` is None from the previous job's claim until the limit's next check."""

    queue: str
    previous_claim_at: float
    forecast: RateForecast | None = None

    @property
    def token_at(self) -> float:
        """When the job's token is due. While another worker's lock delays the first check, that may be at once."""
        return self.previous_claim_at if self.forecast is None else self.forecast.token_at

    @property
    def start_by(self) -> float:
        """When the job must start, so that the rate loses nothing."""
        return self.token_at + (0.0 if self.forecast is None else self.forecast.slack_seconds)

    @property
    def is_ready(self) -> bool:
        """Whether the job was ready at the limit's latest check."""
        return self.forecast is not None and self.forecast.ready > 0


class RatePacer:
    """Leaves room in the worker's claims for the next jobs of the rate limits that it serves."""

    def __init__(
        self, limits: LimitUnblocker, prefetcher: Prefetcher, registry: LeaseRegistry[ClaimedJob]
    ) -> None:
        self._prefetcher = prefetcher
        self._registry = registry
        self._expected: dict[str, ExpectedJob] = {}  # By limit key.
        self._exclusive_until = 0.0
        limits.on_check = self._update_forecasts

    def leave_room(self, plan: ClaimPlan) -> ClaimPlan:
        """Return `plan` without the jobs that would delay an expected job."""
        if not self._expected or (worker := plan.snapshot) is None:
            return plan
        # Rate-limited jobs have no privilege beyond half of the slots.
        is_owed_slot = len(self._get_running_keys()) < worker.slots // 2
        if ready_queues := frozenset(job.queue for job in self._expected.values() if job.is_ready):
            return replace(plan, preferred_queues=ready_queues) if is_owed_slot else plan

        now = time.monotonic()
        deadlines = [
            job.start_by
            for job in self._expected.values()
            if now - OVERDUE_SECONDS < job.token_at <= now + MAX_KEPT_SECONDS
        ]
        if not deadlines:
            return plan
        jobs_per_slot = (min(deadlines) - now) / self._prefetcher.mean_seconds
        # The job that is running in a slot counts as one.
        prefetch = int(min(worker.prefetch, worker.slots * max(jobs_per_slot - 1, 0)))
        kept_slots = 1 if is_owed_slot and jobs_per_slot < 1 else 0
        paced = plan_claim(replace(worker, prefetch=prefetch, kept_slots=kept_slots))
        if not kept_slots or paced.free_slots or now < self._exclusive_until:
            return paced
        busy = {job.lease.queue for job in self._registry.get_jobs() if not job.has_ended}
        skipped = frozenset(busy.difference(job.queue for job in self._expected.values()))
        return replace(plan_claim(replace(worker, prefetch=0)), skipped_queues=skipped)

    def record_claim(self, plan: ClaimPlan, leases: Sequence[Lease]) -> None:
        """Expect the next job of each rate limit among the claimed jobs."""
        queues = {
            lease.limit_key: lease.queue for lease in leases if lease.has_rate_limit and lease.limit_key
        }
        if plan.skipped_queues is None and not all(lease.has_rate_limit for lease in leases):
            self._exclusive_until = time.monotonic() + MAX_EXCLUSIVE_SECONDS
        if self._expected and plan.free_slots and not queues:
            # Other workers have taken the ready jobs, or other jobs come first.
            self._expected = {key: job for key, job in self._expected.items() if not job.is_ready}
        for key, queue in queues.items():
            self._expected.pop(key, None)  # The limit with the oldest claim is forgotten first.
            self._expected[key] = ExpectedJob(queue, time.monotonic())
        while len(self._expected) > MAX_EXPECTED_KEYS:
            del self._expected[next(iter(self._expected))]

    def _update_forecasts(self, keys: Sequence[str], result: LimitUnblockResult) -> None:
        for key in (self._expected.keys() & keys).difference(result.locked):
            job, new = self._expected[key], result.forecasts.get(key)
            if new is not None and self._is_still_expected(key, job.forecast, new):
                self._expected[key] = job._replace(forecast=new)
            else:
                del self._expected[key]

    def _is_still_expected(self, key: str, old: RateForecast | None, new: RateForecast) -> bool:
        if new.ready or old is None:
            return True
        if (
            new.token_at == math.inf
        ):  # A job may wait for a token once this worker's job frees the concurrency.
            return key in self._get_running_keys()
        # Otherwise another worker has started the job, and now expects the next one.
        return not old.ready and new.token_at < old.token_at + new.interval_seconds / 2

    def _get_running_keys(self) -> list[str | None]:
        """Return the limit key of each rate-limited job that occupies a slot."""
        jobs = self._registry.get_jobs()
        return [job.lease.limit_key for job in jobs if job.lease.has_rate_limit and not job.has_ended]
