"""Which queues a worker asks, in which order, and what people have told them."""

from __future__ import annotations

import pytest

from django_pgqueue.jobs import claim as jobs_claim
from django_pgqueue.policies.queues import ClaimCursor, QueueSelector, QueueSettings
from tests.support.stage import Stage
from tests.support.tools import new_job, new_jobs
from tests.worker.factories import make_lease_for_queue


def claimed_ids(**given):
    return [lease.job_id for lease in jobs_claim.claim(worker="A", **given)]


@pytest.mark.django_db(transaction=True)
def test_a_rare_queue_is_served_within_a_few_claims_beside_a_full_one():
    """Starvation: with the names rotated from claim to claim, each queue is first in turn."""
    new_jobs(500, queue="full")
    new_jobs(500, queue="fuller")
    rare = new_job(queue="rare", priority=-100)
    selection = QueueSelector(["full", "fuller", "rare"], frozenset(), using="default")
    claims = [claimed_ids(queues=selection.get_next_queues(), limit=10) for _ in range(3)]
    assert sum(rare in claim for claim in claims) == 1
    assert [len(claim) for claim in claims] == [10, 10, 10]


@pytest.mark.django_db(transaction=True)
def test_a_rare_queue_is_served_too_when_the_worker_takes_every_queue():
    new_jobs(300, queue="full")
    rare = new_job(queue="rare")
    selection = QueueSelector(None, frozenset(), using="default")
    assert any(rare in claimed_ids(queues=selection.get_next_queues(), limit=5) for _ in range(2))


@pytest.mark.parametrize("looks_up_each_time", [True, False])
def test_no_queue_is_first_more_often_than_another(monkeypatch, looks_up_each_time: bool) -> None:
    """Also where each claim looks the names up anew. Report 124."""
    seconds = -1.0 if looks_up_each_time else 60.0
    monkeypatch.setattr("django_pgqueue.policies.queues.CACHE_SECONDS", seconds)
    told = QueueSettings(ready=frozenset("abc"))
    monkeypatch.setattr("django_pgqueue.policies.queues.load_queue_settings", lambda ready, using: told)
    selection = QueueSelector(None, frozenset(), using="default")
    first = [selection.get_next_queues()[0] for _ in range(30)]
    assert {name: first.count(name) for name in "abc"} == {"a": 10, "b": 10, "c": 10}


def test_the_claim_after_a_hint_does_not_wait_for_the_names_of_the_queues_and_the_next_one_does(
    monkeypatch,
) -> None:
    look_ups = []

    def look_up(ready: bool, using: str) -> QueueSettings:
        look_ups.append(using)
        return QueueSettings(ready=frozenset("ab"))

    monkeypatch.setattr("django_pgqueue.policies.queues.load_queue_settings", look_up)
    selection = QueueSelector(None, frozenset(), using="default")
    selection.handle_notification()
    assert (selection.get_next_queues(), len(look_ups)) == (["a", "b"], 1)  # nothing is known yet
    selection.record_claim([make_lease_for_queue("b")], requested=2)

    for rounds in (1, 2, 3):  # however many hints there are
        selection.handle_notification()
        assert (selection.get_next_queues(), len(look_ups)) == (["b"], rounds)
        selection.record_claim([make_lease_for_queue("b")], requested=2)
        selection.handle_notification()
        assert (sorted(selection.get_next_queues()), len(look_ups)) == (["a", "b"], rounds + 1)
        selection.record_claim([], requested=2)


def a_selection(monkeypatch: pytest.MonkeyPatch, names: list[str] | None, told: list[QueueSettings]) -> QueueSelector:
    """Return a selection whose look-ups come back with the last of `told`."""
    monkeypatch.setattr("django_pgqueue.policies.queues.load_queue_settings", lambda ready, using: told[-1])
    return QueueSelector(names, frozenset(), using="default")


@pytest.mark.parametrize("names", [None, ["a", "b"]])
def test_a_paused_queue_is_neither_claimed_from_nor_reclaimed_for(monkeypatch, names) -> None:
    told = [QueueSettings(ready=frozenset("ab"), paused=frozenset("a"))]
    selection = a_selection(monkeypatch, names, told)
    assert selection.get_next_queues() == ["b"]
    assert selection.get_queue_filter() == {"queues": names, "excluded": ["a"]}
    assert selection.consume_pause_flag() and not selection.consume_pause_flag()
    told.append(QueueSettings(ready=frozenset("ab"), paused=frozenset("*")))
    selection.handle_notification(settings_changed=True)
    assert selection.get_next_queues() == []
    assert selection.get_queue_filter()["queues"] == []


def test_a_worker_with_a_list_looks_up_what_its_queues_are_told_once_a_second(monkeypatch) -> None:
    look_ups = []
    monkeypatch.setattr(
        "django_pgqueue.policies.queues.load_queue_settings", lambda ready, using: look_ups.append(ready) or QueueSettings()
    )
    selection = QueueSelector(["a", "b"], frozenset(), using="default")
    for _ in range(20):
        assert sorted(selection.get_next_queues()) == ["a", "b"]
        selection.record_claim([], requested=5)
        selection.handle_notification()
    assert look_ups == [False]


def test_a_queue_that_was_paused_is_not_asked_ahead_of_the_look_up_after_a_hint(monkeypatch) -> None:
    told = [QueueSettings(ready=frozenset("a"))]
    selection = a_selection(monkeypatch, None, told)
    selection.get_next_queues()
    selection.record_claim([make_lease_for_queue("a")], requested=2)
    told.append(QueueSettings(ready=frozenset("a"), paused=frozenset("a")))
    assert selection.get_next_queues() == []
    selection.record_claim([], requested=2)
    selection.handle_notification()
    assert selection.get_next_queues() == []


def test_scan_for_expired_jobs_does_not_use_up_a_turn(monkeypatch) -> None:
    selection = a_selection(monkeypatch, ["a", "b"], [QueueSettings()])
    first_queues = []
    for _ in range(4):
        selection.handle_notification(settings_changed=True)
        selection.get_queue_filter()
        first_queues.append(selection.get_next_queues()[0])
    assert first_queues == ["a", "b", "a", "b"]


@pytest.mark.slow
def test_cursor_is_used_only_while_an_old_snapshot_slows_the_scan(stage: Stage) -> None:
    def get_positions_after_claim() -> dict:
        cursor = ClaimCursor(using="default")
        claimed = jobs_claim.claim(worker="A", queues=["default"], after=cursor.begin_claim())
        cursor.advance(claimed, limit=1)
        return cursor.begin_claim()

    new_jobs(2, priority=-1)
    stage.enqueue_many("noop", 100_000)
    assert get_positions_after_claim() == {}
    with stage.connect() as backup, backup.transaction():
        backup.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        backup.execute("SELECT 1")
        stage.sql("DELETE FROM django_pgqueue_job WHERE priority = 0")
        assert list(get_positions_after_claim()) == ["default"]
    stage.sql("VACUUM FULL django_pgqueue_job")
    assert get_positions_after_claim() == {}
