"""A worker that has long found no capacity still notices it soon, if only the scan of limit keys can."""

import time
from collections.abc import Callable
from datetime import timedelta
from types import SimpleNamespace

import pytest
from django.db.models import F

from django_pgqueue.models import Job, LimitState
from django_pgqueue.policies import limit_scans
from django_pgqueue.policies.limit_scans import BlockedJobScanner
from django_pgqueue.worker import maintenance
from tests.policies.test_limits_pick_up import add_blocked_job, start_scan
from tests.support.jobs import new_job, new_jobs

pytestmark = pytest.mark.django_db(transaction=True)
KEY = "last"
LIMIT = LimitState.objects.filter(key=KEY)


def wait_for_token() -> Callable[[], object]:
    """Only the worker that used the previous token knows when the next is due, and it may have exited."""
    new_job(state="blocked", limit_key=KEY, limit_rate=0.001, limit_burst=1)
    LimitState.objects.create(key=KEY, rate=0.001, burst=1, tokens=0)
    return lambda: LIMIT.update(refilled_at=F("refilled_at") - timedelta(hours=1))


def wait_for_override() -> Callable[[], object]:
    """If an operator changes several limits at once, only the first is named in a notification."""
    add_blocked_job(KEY)
    LimitState.objects.create(key=KEY, concurrency=1, concurrency_override=0)
    return lambda: LIMIT.update(concurrency_override=None)


def wait_for_deletion() -> Callable[[], object]:
    holder = new_job(limit_key=KEY, limit_concurrency=1)
    add_blocked_job(KEY)
    return Job.objects.filter(pk=holder).delete


def scan_until_poll_interval(scanner: BlockedJobScanner) -> None:
    scanner.run_once()
    while scanner.get_seconds_until_next_run() is not None:
        scanner.run_once()


@pytest.mark.parametrize("block", [wait_for_token, wait_for_override, wait_for_deletion])
def test_capacity_is_found_within_one_poll_interval_after_fruitless_scans(block, monkeypatch) -> None:
    found: list[str] = []
    free_capacity = block()
    scanner = start_scan(found)
    for _ in range(2):
        scan_until_poll_interval(scanner)
    assert found == []
    free_capacity()
    if block is wait_for_token:
        monkeypatch.setattr(limit_scans, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + 3600))
    scan_until_poll_interval(scanner)
    assert set(found) == {KEY}


def add_keys_without_tokens(count: int) -> None:
    for number in range(count):
        new_job(state="blocked", limit_key=f"{number:02}", limit_rate=0.001, limit_burst=1)
        LimitState.objects.create(key=f"{number:02}", rate=0.001, burst=1, tokens=0)


def test_scan_reads_no_key_while_it_rests_and_all_keys_when_it_is_hurried() -> None:
    add_keys_without_tokens(30)
    found: list[str] = []
    scanner = BlockedJobScanner(using="default", on_capacity=found.extend, page_size=4)
    scan_until_poll_interval(scanner)
    scan_until_poll_interval(scanner)
    assert scanner.may_rest
    LimitState.objects.update(rate_override=1e6)
    scanner.run_once()
    assert found == []
    scanner.pace.hurry()
    scan_until_poll_interval(scanner)
    assert len(set(found)) == 30


def test_resting_scan_still_reads_a_page_after_each_rest(monkeypatch) -> None:
    monkeypatch.setattr(limit_scans, "REST_SECONDS", 0)
    add_keys_without_tokens(10)
    found: list[str] = []
    scanner = BlockedJobScanner(using="default", on_capacity=found.extend, page_size=4)
    scan_until_poll_interval(scanner)
    LimitState.objects.update(rate_override=1e6)
    for _ in range(4):
        scanner.run_once()
    assert len(set(found)) == 10


def start_resting_scan(found: list[str], keys: int) -> BlockedJobScanner:
    add_keys_without_tokens(keys)
    scanner = BlockedJobScanner(using="default", on_capacity=found.extend, page_size=4)
    for _ in range(3):
        scan_until_poll_interval(scanner)
    assert scanner.may_rest
    return scanner


@pytest.mark.parametrize("waiting_keys", [0, 10])
def test_resting_scan_finds_many_new_keys_without_a_notification(waiting_keys: int) -> None:
    found: list[str] = []
    scanner = start_resting_scan(found, waiting_keys)
    for number in range(20):
        add_blocked_job(f"new {number}")
    scan_until_poll_interval(scanner)
    assert len(set(found)) == 20


def test_resting_scan_finds_a_new_key_behind_many_other_jobs() -> None:
    found: list[str] = []
    scanner = start_resting_scan(found, 10)
    add_blocked_job("new")
    new_jobs(limit_scans.MAX_SCANNED_NEW_JOBS)
    scan_until_poll_interval(scanner)
    assert found == ["new"]


def test_hurried_scan_does_not_pause_before_the_keys_that_it_has_passed(monkeypatch) -> None:
    found: list[str] = []
    monkeypatch.setattr(limit_scans, "REST_SECONDS", 0)
    scanner = start_resting_scan(found, 10)
    while not scanner.after:
        scanner.run_once()
    LimitState.objects.update(rate_override=1e6)
    scanner.pace.hurry()
    scan_until_poll_interval(scanner)
    assert len(set(found)) == 10


def test_hurried_scan_covers_the_changes_whose_notifications_are_throttled(monkeypatch) -> None:
    found: list[str] = []
    monkeypatch.setattr(maintenance, "THROTTLE_SECONDS", 600.0)
    scanner = start_resting_scan(found, 10)
    timer = maintenance.MaintenanceStepTimer(step=scanner, every_seconds=1, pace=scanner.pace)
    maintenance.MaintenanceRunner(using="default", name="test", timers=[timer]).hurry_scans()
    scanner.run_once()
    LimitState.objects.filter(key="00").update(rate_override=1e6)
    for _ in range(2):
        scan_until_poll_interval(scanner)
    assert found == ["00"]
