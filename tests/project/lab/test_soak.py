"""The soak's measurements of crash recovery."""

import pytest

from testproject.lab.scenarios.soak import LostLease, count_failures_per_crash, measure_reclaim_delay

pytestmark = pytest.mark.nightly

LEASE = LostLease(1, 1, "owner", claimed_at=0, expired_at=10, recovered_at=20)
EVERY_SECOND = range(30)


@pytest.mark.parametrize(
    ("fault_times", "delay"),
    [({}, 10), ({"A": [13.5]}, 10), ({"A": [13.5], "B": [15.5]}, 6), ({"A": [5, 25], "B": [5, 25]}, 10)],
)
def test_job_recovery_time_excludes_workers_disrupted_by_injected_faults(
    fault_times: dict[str, list[float]], delay: int
) -> None:
    assert measure_reclaim_delay(LEASE, {"A": EVERY_SECOND, "B": EVERY_SECOND}, fault_times) == delay


def test_job_recovery_time_is_measured_from_when_its_row_is_unlocked() -> None:
    assert measure_reclaim_delay(LEASE, {"A": EVERY_SECOND}, {}, last_locked_at=17) == 3


def test_job_recovery_time_is_measured_from_when_a_late_claim_becomes_visible() -> None:
    assert measure_reclaim_delay(LEASE, {"A": EVERY_SECOND}, {}, first_seen_at=18) == 2


def test_job_recovery_time_counts_only_while_another_worker_is_available() -> None:
    assert measure_reclaim_delay(LEASE, {"owner": EVERY_SECOND, "A": [9, 21]}, {}) == 0


def test_failed_jobs_with_overlapping_leases_count_as_one_worker_crash() -> None:
    failed = [("A", 0, 3), ("A", 1, 3), ("A", 2, 4), ("A", 8, 10), ("B", 1, 3)]
    leases = [LostLease(1, 1, *lease, recovered_at=20, is_failed=True) for lease in failed]
    reclaimed = LostLease(2, 1, "A", claimed_at=1, expired_at=3, recovered_at=20)
    assert count_failures_per_crash([*leases, reclaimed]) == {"A": 3, "B": 1}
