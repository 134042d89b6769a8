"""The errors for an invalid call do not quote its arguments, because a task that enqueues it would store them."""

from collections.abc import Callable
from traceback import format_exception
from typing import Any

import pytest
from django.tasks.exceptions import InvalidTask

from django_pgqueue import Cron, chain, group, step, task
from django_pgqueue.exceptions import InvalidPayload

SECRET = "hunter2"


@task(sensitive_arguments=["body"])
def send(body: Any) -> None: ...


def without_arguments(body: Any = None) -> None: ...


CALLS: dict[str, Callable[[], object]] = {
    "key of another type": lambda: send.using(unique_key=lambda body: body).enqueue([SECRET]),
    "long key": lambda: send.using(unique_key=lambda body: body).enqueue(SECRET * 100),
    "long limit key": lambda: task(without_arguments, concurrency=1, limit=lambda body: body).enqueue(
        SECRET * 36
    ),
    "unsupported dictionary key": lambda: send.enqueue({(SECRET,): 1}),
    "path to an invalid item": lambda: send.enqueue({SECRET: object()}),
    "path in a bulk call": lambda: send.enqueue_many([frozendict(body={SECRET: "\x00"})]),
    "path in a workflow": lambda: chain(send.s({SECRET: object()})).enqueue(),
    "call in place of a step": lambda: group([(send.name, SECRET)]),  # type: ignore[list-item]
    "call in place of a task": lambda: step([send.name, SECRET]),  # type: ignore[arg-type]
    "schedule's arguments": lambda: task(
        without_arguments,
        schedule=Cron("0 3 * * *", kwargs=[SECRET]),  # type: ignore[arg-type]
    ),
}


@pytest.mark.django_db
@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_error_does_not_quote_arguments(call: Callable[[], object]) -> None:
    with pytest.raises((InvalidTask, InvalidPayload, TypeError)) as caught:
        call()
    assert SECRET not in "".join(format_exception(caught.value))


def test_error_names_the_invalid_sensitive_argument() -> None:
    with pytest.raises(InvalidPayload, match=r"^kwargs\['body'\]\[…\] contains a NUL character"):
        send.enqueue(body={SECRET: ["\x00"]})
