"""Tests for which queues a worker claims from, and in which order."""

from datetime import timedelta
from types import SimpleNamespace

import pytest

from django_pgqueue.jobs import claim as jobs_claim
from django_pgqueue.jobs.claim import ClaimFilter, ClaimSize
from django_pgqueue.policies.queues import SLOW_LOOKUP_SAMPLES, QueueSelector, QueueSettings
from testproject.lab.waiting import until
from tests.support.harness import ProcessHarness
from tests.support.jobs import new_job, new_jobs
from tests.worker.factories import make_lease_for_queue


def claimed_ids(**params):
    return [lease.job_id for lease in jobs_claim.claim(worker="A", **params)]


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
def test_small_queue_is_not_starved_by_large_queues():
    """The queue order rotates with each claim, so every queue regularly comes first."""
    new_jobs(500, queue="full")
    new_jobs(500, queue="fuller")
    rare = new_job(queue="rare", priority=-100)
    selector = QueueSelector(["full", "fuller", "rare"], frozenset(), using="default")
    claims = [
        claimed_ids(claim_filter=ClaimFilter(queues=selector.rotate_queues()), size=ClaimSize(limit=10))
        for _ in range(3)
    ]
    assert sum(rare in claim for claim in claims) == 1
    assert [len(claim) for claim in claims] == [10, 10, 10]


@pytest.mark.django_db(transaction=True)
def test_small_queue_is_not_starved_when_serving_all_queues():
    new_jobs(300, queue="full")
    rare = new_job(queue="rare")
    selector = QueueSelector(None, frozenset(), using="default")
    assert any(
        rare
        in claimed_ids(claim_filter=ClaimFilter(queues=selector.rotate_queues()), size=ClaimSize(limit=5))
        for _ in range(2)
    )


@pytest.mark.parametrize("looks_up_each_time", [True, False])
def test_queue_rotation_is_fair(monkeypatch, looks_up_each_time: bool) -> None:
    seconds = -1.0 if looks_up_each_time else 60.0
    monkeypatch.setattr("django_pgqueue.policies.queues.CACHE_SECONDS", seconds)
    queue_settings = QueueSettings(ready=frozenset("abc"))
    monkeypatch.setattr(
        "django_pgqueue.policies.queues.load_queue_settings", lambda check_ready, using: queue_settings
    )
    selector = QueueSelector(None, frozenset(), using="default")
    first = [selector.rotate_queues()[0] for _ in range(30)]
    assert {name: first.count(name) for name in "abc"} == {"a": 10, "b": 10, "c": 10}


def test_claim_after_notification_skips_the_lookup_but_not_twice_in_a_row(monkeypatch) -> None:
    lookups = []

    def load_settings(check_ready: list[str] | None, using: str) -> QueueSettings:
        lookups.append(using)
        return QueueSettings(ready=frozenset("ab"))

    monkeypatch.setattr("django_pgqueue.policies.queues.load_queue_settings", load_settings)
    selector = QueueSelector(None, frozenset(), using="default")
    selector.record_ready_queue("b")
    assert (selector.rotate_queues(), len(lookups)) == (["a", "b"], 1)  # The settings are not known yet.
    selector.record_claim([make_lease_for_queue("b")], requested=2)

    for rounds in (1, 2, 3):
        selector.record_ready_queue("c")
        assert (selector.rotate_queues(), len(lookups)) == (["c"], rounds)
        selector.record_claim([make_lease_for_queue("c")], requested=2)
        selector.record_ready_queue("b")
        assert (sorted(selector.rotate_queues()), len(lookups)) == (["a", "b"], rounds + 1)
        selector.record_claim([], requested=2)


def make_selector(
    monkeypatch: pytest.MonkeyPatch, names: list[str] | None, queue_settings: list[QueueSettings]
) -> QueueSelector:
    """Return a queue selector whose lookups return the last item of `queue_settings`."""
    monkeypatch.setattr(
        "django_pgqueue.policies.queues.load_queue_settings", lambda check_ready, using: queue_settings[-1]
    )
    return QueueSelector(names, frozenset(), using="default")


@pytest.mark.parametrize("names", [None, ["a", "b"]])
def test_paused_queue_is_excluded_from_claim_and_reclaim(monkeypatch, names) -> None:
    queue_settings = [QueueSettings(ready=frozenset("ab"), paused=frozenset("a"))]
    selector = make_selector(monkeypatch, names, queue_settings)
    assert selector.rotate_queues() == ["b"]
    assert selector.refresh_queue_filter() == {"queues": names, "excluded": ["a"]}
    assert selector.has_new_pause
    queue_settings.append(QueueSettings(ready=frozenset("ab"), paused=frozenset("*")))
    selector.request_queue_lookup()
    assert selector.rotate_queues() == []
    assert selector.refresh_queue_filter()["queues"] == []


def test_queue_settings_are_cached_for_explicit_queue_list(monkeypatch) -> None:
    lookups = []
    monkeypatch.setattr(
        "django_pgqueue.policies.queues.load_queue_settings",
        lambda check_ready, using: lookups.append(check_ready) or QueueSettings(ready=frozenset("ab")),
    )
    selector = QueueSelector(["a", "b"], frozenset(), using="default")
    for _ in range(20):
        assert sorted(selector.rotate_queues()) == ["a", "b"]
        selector.record_claim([make_lease_for_queue("a")], requested=5)
        selector.record_ready_queue("a")
    assert lookups == [["a", "b"]]


def test_notification_does_not_make_worker_claim_from_paused_queue(monkeypatch) -> None:
    queue_settings = [QueueSettings(ready=frozenset("a"))]
    selector = make_selector(monkeypatch, None, queue_settings)
    selector.rotate_queues()
    selector.record_claim([make_lease_for_queue("a")], requested=2)
    queue_settings.append(QueueSettings(ready=frozenset("a"), paused=frozenset("a")))
    assert selector.rotate_queues() == []
    selector.record_claim([], requested=2)
    selector.record_ready_queue("a")
    assert selector.rotate_queues() == []


def test_scan_for_expired_jobs_does_not_change_which_queue_is_served_next(monkeypatch) -> None:
    selector = make_selector(monkeypatch, ["a", "b"], [QueueSettings(ready=frozenset("ab"))])
    first_queues = []
    for _ in range(4):
        selector.request_queue_lookup()
        selector.refresh_queue_filter()
        first_queues.append(selector.rotate_queues()[0])
    assert first_queues == ["a", "b", "a", "b"]


@pytest.mark.parametrize("names", [None, ["a", "b"]])
@pytest.mark.parametrize(("lookup_seconds", "interval"), [(0.1, 5), (3, 10)])
def test_slow_lookups_are_spaced_by_their_cost_and_the_cursor_survives_short_claims(
    monkeypatch, names, lookup_seconds, interval
) -> None:
    clock = SimpleNamespace(now=1000.0)
    monkeypatch.setattr("django_pgqueue.policies.queues.time", SimpleNamespace(monotonic=lambda: clock.now))
    queue_settings = [QueueSettings(ready=frozenset("a"), lookup_seconds=lookup_seconds)]
    selector = make_selector(monkeypatch, names, queue_settings)
    for _ in range(SLOW_LOOKUP_SAMPLES):
        selector.request_queue_lookup()
        selector.rotate_queues()
    lease = make_lease_for_queue("a")
    selector.record_claim([lease], requested=4, is_drained=True)

    # Jobs that only a lookup can find: one before the cursor, and one without a notification in another queue.
    queue_settings.append(QueueSettings(ready=frozenset("ab"), lookup_seconds=lookup_seconds))
    for _ in range(interval - 1):
        clock.now += 1
        assert (selector.rotate_queues(), selector.get_claim_start_positions()) == (
            ["a"],
            {"a": lease.position},
        )
        selector.record_claim([], requested=4, is_drained=True)
    clock.now += 1.01
    assert (sorted(selector.rotate_queues()), selector.get_claim_start_positions()) == (["a", "b"], {})

    # A claim that stops early may not have reached queue "a", which must still be searched from the start.
    other_lease = make_lease_for_queue("b")
    selector.record_claim([other_lease], requested=4)
    assert sorted(selector.rotate_queues()) == ["a", "b"]
    assert selector.get_claim_start_positions() == {"b": other_lease.position}


def test_claim_after_a_long_job_reloads_the_queue_settings(monkeypatch) -> None:
    """Behind a pooler, no notification announces the pause."""
    clock = SimpleNamespace(now=1000.0)
    monkeypatch.setattr("django_pgqueue.policies.queues.time", SimpleNamespace(monotonic=lambda: clock.now))
    queue_settings = [QueueSettings(ready=frozenset("a"))]
    selector = make_selector(monkeypatch, None, queue_settings)
    assert selector.rotate_queues() == ["a"]
    queue_settings.append(QueueSettings(ready=frozenset("a"), paused=frozenset("a")))
    clock.now += 600
    selector.record_unblocked_jobs([("a", (0, 1))])
    assert selector.rotate_queues() == []


@pytest.mark.slow
def test_claim_skips_already_scanned_rows_only_while_vacuum_is_blocked(
    harness: ProcessHarness,
) -> None:
    def get_positions_after_claim() -> dict:
        selector = QueueSelector(None, frozenset(), using="default")
        for _ in range(SLOW_LOOKUP_SAMPLES):
            selector.request_queue_lookup()
            queues = selector.rotate_queues()
        selector.record_claim(
            jobs_claim.claim(worker="A", claim_filter=ClaimFilter(queues=queues)), requested=1
        )
        return selector.get_claim_start_positions()

    new_jobs(2, priority=-1)
    harness.enqueue_many("noop", 100_000)
    assert get_positions_after_claim() == {}
    with harness.connect() as backup, backup.transaction():
        backup.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        backup.execute("SELECT 1")
        harness.sql("DELETE FROM django_pgqueue_job WHERE priority = 0")
        assert list(get_positions_after_claim()) == ["default"]
    # VACUUM FULL keeps the deleted rows while an older transaction is open, even in another test's database.
    horizon = harness.sql("SELECT txid_current() AS xid")[0]["xid"]
    until(
        lambda: harness.sql("SELECT txid_snapshot_xmin(txid_current_snapshot()) AS xid")[0]["xid"] > horizon,
        "older transactions have finished",
        within=timedelta(seconds=90),
    )
    harness.sql("VACUUM FULL django_pgqueue_job")
    assert get_positions_after_claim() == {}
