"""The scan of limit keys slows down while no key has capacity."""

import pytest

from django_pgqueue.models import LimitState
from django_pgqueue.policies import limits
from tests.policies.test_limits_pick_up import add_blocked_job, start_scan

pytestmark = pytest.mark.django_db(transaction=True)


def count_runs_until_pause(scanner: limits.BlockedJobScanner) -> int:
    """Return how many pages are checked before the scanner waits for the poll interval."""
    runs = 1
    scanner.run_once()
    while scanner.get_seconds_until_next_run() is not None:
        scanner.run_once()
        runs += 1
    return runs


def test_fruitless_scan_is_followed_by_one_page_in_each_interval_until_a_key_has_capacity() -> None:
    found: list[str] = []
    scanner = start_scan(found)
    assert count_runs_until_pause(scanner) > 5
    assert [count_runs_until_pause(scanner) for _ in range(2)] == [1, 1]

    add_blocked_job("new")
    LimitState.objects.filter(key="full 29").update(concurrency_override=None)
    assert count_runs_until_pause(scanner) > 5
    assert set(found) == {"new", "full 29"}
    assert count_runs_until_pause(scanner) > 5
