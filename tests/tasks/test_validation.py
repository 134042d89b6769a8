"""Plausible mistakes in a task's options are refused with their remedy."""

from datetime import timedelta
from functools import wraps

import pytest
from django.db import transaction
from django.tasks.exceptions import InvalidTask

from django_pgqueue import task


@task(max_attempts=3)
def charge(order_id): ...


def test_max_attempts_of_none_is_refused_except_in_using():
    with pytest.raises(InvalidTask, match="does not mean unlimited"):
        task(max_attempts=None)(charge.func)
    assert charge.using(max_attempts=None).max_attempts == 3


@pytest.mark.parametrize("option", ["timeout", "timeout_grace", "lease", "expires", "run_after"])
@pytest.mark.parametrize("seconds", [30, -1, 0, 0.1, 10**12, float("inf"), float("nan")])
def test_number_in_place_of_duration_is_refused(option, seconds):
    with pytest.raises(InvalidTask, match=f"{option} must be .*a timedelta.*, not {seconds}"):
        charge.using(**{option: seconds})
    assert charge.using(**{option: timedelta(seconds=30)}) != charge


def test_number_in_place_of_limit_suggests_concurrency():
    with pytest.raises(InvalidTask, match="concurrency=2"):
        task(charge.func, limit=2)
    assert task(charge.func, concurrency=2).concurrency == 2


@pytest.mark.parametrize("limit", [0, -1, True, 2**31])
def test_invalid_concurrency_is_not_suggested_in_place_of_limit(limit):
    with pytest.raises(InvalidTask, match=f"limit must be a string.*not {limit}"):
        task(charge.func, limit=limit)


def inject_client(func):
    return wraps(func)(lambda *args, **kwargs: func("client", *args, **kwargs))


def load_result(func):
    return wraps(func)(lambda job_id: func(charge.get_result(job_id)))


@pytest.mark.parametrize(
    "callback",
    [
        task(lambda order_id: None),
        task(lambda order_id=None, job_id=None: None),
        task(lambda order_id, *args: None),
        task(lambda context, order_id: None, takes_context=True),
        task(transaction.atomic(lambda order_id: None)),
        task(inject_client(lambda client, order_id: None)),
    ],
)
def test_failure_callback_that_expects_another_id_is_refused(callback):
    with pytest.raises(InvalidTask, match="ends in job_id"):
        task(charge.func, on_failure=callback)
    with pytest.raises(InvalidTask, match="ends in job_id"):
        charge.using(on_failure=callback)


@pytest.mark.parametrize(
    "callback",
    [
        task(lambda failed_job_id, notify=True: None),
        task(lambda _job_id, /: None),
        task(lambda *args: None),
        task(lambda *args, notify=True, **kwargs: None),
        task(lambda context, job_id: None, takes_context=True),
        task(transaction.atomic(lambda job_id: None)),
        task(inject_client(lambda client, job_id: None)),
        task(load_result(lambda result: None)),
    ],
)
def test_failure_callback_that_expects_the_job_id_is_accepted(callback):
    assert task(charge.func, on_failure=callback).on_failure is callback
