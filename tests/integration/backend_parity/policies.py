"""Limits, unique work, headers, times to expire, progress."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta

from django.utils import timezone

from . import policy_tasks
from .table import DONE, FAILED, case, errors, fresh
from .tasks import leave, notes

# Limits


@case
def jobs_of_one_limit_take_turns(name: str) -> Iterator[None]:
    results = [policy_tasks.take_turns.enqueue(name, what) for what in ("first", "second", "third")]
    yield
    assert [fresh(result).status for result in results] == [DONE] * 3
    expected = [f"{what} {does}" for what in ("first", "second", "third") for does in ("begins", "ends")]
    assert notes(name) == expected


@case
def a_limit_may_be_shared_by_tasks(name: str) -> Iterator[None]:
    results = [
        policy_tasks.pay_in.enqueue(name),
        policy_tasks.pay_out.enqueue(name),
        policy_tasks.pay_in.enqueue(name),
    ]
    yield
    assert [fresh(result).status for result in results] == [DONE] * 3
    assert notes(name) == ["in", "out", "in"]


@case
def jobs_above_a_rate_run_later(name: str) -> Iterator[None]:
    results = policy_tasks.call_slowly.enqueue_many([(name, what) for what in "abcd"])
    yield
    assert [fresh(result).status for result in results] == [DONE] * 4
    assert notes(name) == ["a", "b", "c", "d"]


@case
def a_function_says_which_limit(name: str) -> Iterator[None]:
    results = [policy_tasks.limited_by_function.enqueue(name, what) for what in ("free", "limited")]
    yield
    assert [fresh(result).status for result in results] == [DONE] * 2
    assert sorted(notes(name)) == ["free", "limited"]


@case
def a_job_that_fails_makes_room_for_the_next(name: str) -> Iterator[None]:
    results = [policy_tasks.fail_in_turn.enqueue(name) for _ in range(2)]
    yield
    assert [fresh(result).status for result in results] == [DONE] * 2
    assert len(notes(name)) == 4


@case
def a_limited_job_enqueues_the_next(name: str) -> Iterator[None]:
    policy_tasks.enqueue_next.enqueue(name, 3)
    yield
    assert notes(name) == ["3", "2", "1", "0"]


@case
def a_limit_may_be_given_with_using(name: str) -> Iterator[None]:
    result = policy_tasks.take_turns.using(limit=f"{name} own", run_after=timedelta(hours=1)).enqueue(
        name, "it"
    )
    yield
    assert (fresh(result).status, notes(name)) == (DONE, ["it begins", "it ends"])


# Unique work


@case
def a_unique_key_is_one_for_each_task(name: str) -> Iterator[None]:
    results = [policy_tasks.ship.enqueue(name), policy_tasks.bill.enqueue(name)]
    yield
    assert [(fresh(result).status, result.existing) for result in results] == [(DONE, False)] * 2
    assert sorted(notes(name)) == ["bill", "ship "]


@case
def a_function_says_what_is_unique(name: str) -> Iterator[None]:
    results = policy_tasks.unique_by_function.enqueue_many(
        [(name, what) for what in ("a", "any", "a", "any")]
    )
    yield
    assert len({result.id for result in results}) == 3
    assert sorted(notes(name)) == ["a", "any", "any"]


@case
def duplicates_among_many_keep_their_places(name: str) -> Iterator[None]:
    results = policy_tasks.ship.enqueue_many([(f"{name}{which}", which) for which in "abab"])
    ids = [result.id for result in results]
    yield
    assert (ids[:2], len({*ids})) == (ids[2:], 2)
    assert [fresh(result).args[1] for result in results] == ["a", "b", "a", "b"]
    assert (notes(f"{name}a"), notes(f"{name}b")) == (["ship a"], ["ship b"])


@case
def a_job_unique_until_its_start_has_one_successor(name: str) -> Iterator[None]:
    result = policy_tasks.reindex.enqueue(name)
    yield
    assert (fresh(result).status, errors(result)) == (DONE, ["Broken"])
    assert sorted(notes(name)) == ["existing False True", "start", "start", "start"]


@case
def a_running_job_stands_for_its_duplicate(name: str) -> Iterator[None]:
    result = policy_tasks.enqueue_itself.enqueue(name)
    yield
    assert (fresh(result).return_value, notes(name)) == (True, ["runs"])


@case
def a_duplicate_may_replace_the_job_that_waits(name: str) -> Iterator[None]:
    result = policy_tasks.enqueue_and_replace.enqueue(name)
    yield
    assert (fresh(result).return_value, notes(name)) == ([True, False, True], ["ship second"])


@case
def a_duplicate_replaces_no_running_job(name: str) -> Iterator[None]:
    result = policy_tasks.replace_itself.enqueue(name)
    yield
    assert (fresh(result).return_value, notes(name)) == ([True, [name]], ["first"])


# Attempts


@case
def a_retry_of_the_tasks_own_uses_up_an_attempt(name: str) -> Iterator[None]:
    result = policy_tasks.retry_later.enqueue(name)
    yield
    assert (fresh(result).status, fresh(result).return_value) == (DONE, 3)
    assert errors(result) == ["Retry"] * 2


@case
def a_retry_after_the_last_attempt_is_none(name: str) -> Iterator[None]:
    result = policy_tasks.retry_for_ever.enqueue(name)
    yield
    assert (fresh(result).status, notes(name)) == (FAILED, ["start"] * 2)


# What goes with a job


@case
def headers_go_with_a_job_and_its_retry(name: str) -> Iterator[None]:
    result = policy_tasks.tell_headers.using(headers={"tenant": 42, "trace": ["a", None]}).enqueue(name)
    plain = policy_tasks.tell_headers.enqueue(f"{name} none")
    yield
    assert fresh(result).return_value == {"tenant": 42, "trace": ["a", None]}
    assert fresh(plain).return_value == {}


@case
def many_jobs_have_the_same_headers(name: str) -> Iterator[None]:
    results = policy_tasks.tell_headers.using(headers={"tenant": 7}).enqueue_many([f"{name} 1", f"{name} 2"])
    yield
    assert [fresh(result).return_value for result in results] == [{"tenant": 7}] * 2


@case
def a_job_knows_its_deadline(name: str) -> Iterator[None]:
    results = [policy_tasks.tell_remaining.enqueue(), policy_tasks.tell_no_deadline.enqueue()]
    yield
    assert [fresh(result).return_value for result in results] == [True, True]


@case
def a_job_that_has_not_begun_in_time_is_cancelled(name: str) -> Iterator[None]:
    at = timezone.now() + timedelta(hours=2)
    late = leave.using(expires=timedelta(hours=1), run_after=at).enqueue(name, "late")
    early = leave.using(expires=timedelta(hours=2), run_after=timedelta(hours=1)).enqueue(name, "early")
    yield
    assert (fresh(late).status, errors(late), fresh(late).started_at) == (FAILED, [], None)
    assert (fresh(early).status, notes(name)) == (DONE, ["early"])


@case
def an_expired_job_gives_up_its_key(name: str) -> Iterator[None]:
    at = timezone.now() + timedelta(hours=2)
    expired = policy_tasks.bill.using(expires=timedelta(hours=1), run_after=at).enqueue(name)
    yield
    assert fresh(expired).status == FAILED
    assert not policy_tasks.bill.using(run_after=timedelta(days=2)).enqueue(name).existing


@case
def the_last_progress_is_kept(name: str) -> Iterator[None]:
    result = policy_tasks.read_rows.enqueue()
    yield
    assert fresh(result).progress == (0.8, "rows written")
