"""Parity cases for limits, unique jobs, headers, expiry and progress."""

from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta

from django.utils import timezone

from . import policy_tasks
from .registry import DONE, FAILED, case, errors, reload_result
from .tasks import get_records, write_record

# Limits


@case
def jobs_with_same_limit_run_sequentially(name: str) -> Iterator[None]:
    results = [policy_tasks.run_sequentially.enqueue(name, label) for label in ("first", "second", "third")]
    yield
    assert [reload_result(result).status for result in results] == [DONE] * 3
    expected = [f"{label} {does}" for label in ("first", "second", "third") for does in ("begins", "ends")]
    assert get_records(name) == expected


@case
def a_limit_may_be_shared_by_tasks(name: str) -> Iterator[None]:
    results = [
        policy_tasks.pay_in.enqueue(name),
        policy_tasks.pay_out.enqueue(name),
        policy_tasks.pay_in.enqueue(name),
    ]
    yield
    assert [reload_result(result).status for result in results] == [DONE] * 3
    assert get_records(name) == ["in", "out", "in"]


@case
def jobs_above_a_rate_run_later(name: str) -> Iterator[None]:
    results = policy_tasks.call_slowly.enqueue_many([(name, label) for label in "abcd"])
    yield
    assert [reload_result(result).status for result in results] == [DONE] * 4
    assert get_records(name) == ["a", "b", "c", "d"]


@case
def limit_key_can_be_callable(name: str) -> Iterator[None]:
    results = [policy_tasks.limited_by_function.enqueue(name, label) for label in ("free", "limited")]
    yield
    assert [reload_result(result).status for result in results] == [DONE] * 2
    assert sorted(get_records(name)) == ["free", "limited"]


@case
def failed_attempt_unblocks_next_job(name: str) -> Iterator[None]:
    results = [policy_tasks.fail_with_limit.enqueue(name) for _ in range(2)]
    yield
    assert [reload_result(result).status for result in results] == [DONE] * 2
    assert len(get_records(name)) == 4


@case
def a_limited_job_enqueues_the_next(name: str) -> Iterator[None]:
    policy_tasks.enqueue_next.enqueue(name, 3)
    yield
    assert get_records(name) == ["3", "2", "1", "0"]


@case
def using_overrides_limit(name: str) -> Iterator[None]:
    result = policy_tasks.run_sequentially.using(limit=f"{name} own", run_after=timedelta(hours=1)).enqueue(
        name, "it"
    )
    yield
    assert (reload_result(result).status, get_records(name)) == (DONE, ["it begins", "it ends"])


# Unique work


@case
def unique_key_is_scoped_to_task(name: str) -> Iterator[None]:
    results = [policy_tasks.ship.enqueue(name), policy_tasks.bill.enqueue(name)]
    yield
    assert [(reload_result(result).status, result.existing) for result in results] == [(DONE, False)] * 2
    assert sorted(get_records(name)) == ["bill", "ship "]


@case
def unique_key_can_be_callable(name: str) -> Iterator[None]:
    results = policy_tasks.unique_by_function.enqueue_many(
        [(name, label) for label in ("a", "any", "a", "any")]
    )
    yield
    assert len({result.id for result in results}) == 3
    assert sorted(get_records(name)) == ["a", "any", "any"]


@case
def bulk_duplicates_preserve_result_order(name: str) -> Iterator[None]:
    results = policy_tasks.ship.enqueue_many([(f"{name}{which}", which) for which in "abab"])
    ids = [result.id for result in results]
    yield
    assert (ids[:2], len({*ids})) == (ids[2:], 2)
    assert [reload_result(result).args[1] for result in results] == ["a", "b", "a", "b"]
    assert (get_records(f"{name}a"), get_records(f"{name}b")) == (["ship a"], ["ship b"])


@case
def a_job_unique_until_its_start_has_one_successor(name: str) -> Iterator[None]:
    result = policy_tasks.reindex.enqueue(name)
    yield
    assert (reload_result(result).status, errors(result)) == (DONE, ["SampleError"])
    assert sorted(get_records(name)) == ["existing False True", "start", "start", "start"]


@case
def duplicate_of_running_job_is_not_enqueued(name: str) -> Iterator[None]:
    result = policy_tasks.enqueue_itself.enqueue(name)
    yield
    assert (reload_result(result).return_value, get_records(name)) == (True, ["runs"])


@case
def a_duplicate_may_replace_the_job_that_waits(name: str) -> Iterator[None]:
    result = policy_tasks.enqueue_and_replace.enqueue(name)
    yield
    assert (reload_result(result).return_value, get_records(name)) == ([True, False, True], ["ship second"])


@case
def replacing_a_running_job_enqueues_another(name: str) -> Iterator[None]:
    result = policy_tasks.replace_itself.enqueue(name)
    yield
    assert (reload_result(result).return_value, get_records(name)) == (
        [False, [name, "second"]],
        ["first", "second"],
    )


# Attempts


@case
def explicit_retry_uses_attempt(name: str) -> Iterator[None]:
    result = policy_tasks.retry_later.enqueue(name)
    yield
    assert (reload_result(result).status, reload_result(result).return_value) == (DONE, 3)
    assert errors(result) == ["Retry"] * 2


@case
def retry_on_last_attempt_fails_job(name: str) -> Iterator[None]:
    result = policy_tasks.retry_for_ever.enqueue(name)
    yield
    assert (reload_result(result).status, get_records(name)) == (FAILED, ["start"] * 2)


# Job metadata


@case
def headers_are_preserved_on_retry(name: str) -> Iterator[None]:
    result = policy_tasks.return_headers.using(headers={"tenant": 42, "trace": ["a", None]}).enqueue(name)
    plain = policy_tasks.return_headers.enqueue(f"{name} none")
    yield
    assert reload_result(result).return_value == {"tenant": 42, "trace": ["a", None]}
    assert reload_result(plain).return_value == {}


@case
def many_jobs_have_the_same_headers(name: str) -> Iterator[None]:
    results = policy_tasks.return_headers.using(headers={"tenant": 7}).enqueue_many(
        [f"{name} 1", f"{name} 2"]
    )
    yield
    assert [reload_result(result).return_value for result in results] == [{"tenant": 7}] * 2


@case
def context_exposes_deadline(name: str) -> Iterator[None]:
    results = [policy_tasks.check_remaining_time.enqueue(), policy_tasks.check_no_deadline.enqueue()]
    yield
    assert [reload_result(result).return_value for result in results] == [True, True]


@case
def expired_job_is_cancelled(name: str) -> Iterator[None]:
    at = timezone.now() + timedelta(hours=2)
    # using() rejects a start time after the expiry time.
    late = replace(write_record.using(expires=timedelta(hours=1)), run_after=at).enqueue(name, "late")
    early = write_record.using(expires=timedelta(hours=2), run_after=timedelta(hours=1)).enqueue(
        name, "early"
    )
    yield
    assert (reload_result(late).status, errors(late), reload_result(late).started_at) == (FAILED, [], None)
    assert (reload_result(early).status, get_records(name)) == (DONE, ["early"])


@case
def expired_job_frees_unique_key(name: str) -> Iterator[None]:
    at = timezone.now() + timedelta(hours=2)
    expired = replace(policy_tasks.bill.using(expires=timedelta(hours=1)), run_after=at).enqueue(name)
    yield
    assert reload_result(expired).status == FAILED
    assert not policy_tasks.bill.using(run_after=timedelta(days=2)).enqueue(name).existing


@case
def the_last_progress_is_kept(name: str) -> Iterator[None]:
    results = [policy_tasks.read_rows.enqueue(completes) for completes in (False, True)]
    yield
    assert [reload_result(result).progress for result in results] == [(0.8, "rows written")] * 2
