"""Call the tasks in tasks.py through a worker and eagerly, and print the observations as JSON."""

import json
import sys
from datetime import UTC, date, datetime
from decimal import Decimal
from importlib import import_module
from itertools import islice
from uuid import UUID

import django

from django_pgqueue.tasks.schedules import parse_schedule

from . import tasks
from .tasks import EVENTS, app, celery, echo, exceptions, fail, retry_until, subtract

TIMEOUT_SECONDS = 120
LIBRARY_ERRORS = ("ChordError", "MaxRetriesExceededError", "SoftTimeLimitExceeded", "TaskRevokedError")


def revoke_by_uuid():
    result = subtract.apply_async((1, 1), countdown=5)
    app.control.revoke(str(UUID(result.id)))
    return result


def fail_in_chord():
    result = celery.chord([echo.s(), fail.s()], echo.s()).delay()
    # Celery raises the member's exception only if it has already received the member's result.
    result.parent.get(timeout=TIMEOUT_SECONDS, propagate=False)
    return result


SCENARIOS = {
    "success": lambda: subtract.delay(5, right=3),
    "argument types": lambda: echo.delay(UUID(int=1), Decimal("1.50"), date(2027, 1, 2), (1, 2)),
    "failure": fail.delay,
    "error in before_start": lambda: subtract.delay(1, 1, fail_in="before_start"),
    "retry": lambda: retry_until.delay(2),
    "retry limit": lambda: retry_until.delay(9),
    "retry limit with exc": lambda: retry_until.delay(9, with_error=True),
    "higher retry limit": lambda: retry_until.delay(11, max_retries=12),
    "retry limit of zero": lambda: retry_until.delay(1, max_retries=0),
    "retry limit caught": tasks.give_up.delay,
    "autoretry": lambda: tasks.autoretry.delay(0),
    "autoretry excluded": lambda: tasks.autoretry.delay(1),
    "autoretry unlisted": lambda: tasks.autoretry.delay(2),
    "backoff": tasks.back_off.delay,
    "route and headers": lambda: tasks.describe_request.apply_async(headers={"tenant": 7}),
    "queue and countdown": lambda: tasks.describe_request.apply_async(queue="default", countdown=0.1),
    "direct call in a task": tasks.call_directly.delay,
    "chain": lambda: (subtract.s(9, 1) | subtract.s(2) | echo.s("last")).delay(),
    "chain with arguments": lambda: celery.chain(subtract.s(1), echo.s()).delay(9),
    "immutable step": lambda: celery.chain(subtract.s(9, 1), echo.si("alone"))(),
    "chain with retries": lambda: (subtract.s(3, 1) | retry_until.s() | echo.s()).delay(),
    "group": lambda: celery.group(echo.s(number) for number in range(3)).delay("first"),
    "empty group": lambda: celery.group([]).delay(),
    "group in a chain": lambda: (echo.s(1) | celery.group(echo.s(2), echo.si(3)) | echo.s()).delay(),
    "chord": lambda: celery.chord([echo.s(1), echo.s(2)])(echo.s("body")),
    "chord of one": lambda: celery.chord([echo.s(1)], echo.s()).delay(),
    "empty chord": lambda: celery.chord([], echo.s()).delay(),
    "link": lambda: echo.apply_async((1, 2), link=tasks.report_length.s()),
    "link_error after success": lambda: echo.apply_async(link_error=tasks.report_length.s()),
}
WORKER_SCENARIOS = {
    "link_error with the ID": lambda: fail.apply_async(link_error=tasks.report_length.s()),
    "link_error with details": lambda: tasks.fail_without_hooks.apply_async(
        link_error=tasks.report_error.s("label")
    ),
    "immutable link_error": lambda: fail.apply_async(link_error=[tasks.report_length.si("abc")]),
    "failed chain": lambda: (fail.s() | subtract.s(1)).on_error(tasks.report_length.s()).delay(),
    "failed chord": fail_in_chord,
    "expired": lambda: subtract.apply_async((1, 1), countdown=2, expires=1),
    "revoked": revoke_by_uuid,
    "retried soft time limit": tasks.retry_timeout.delay,
    "soft time limit": tasks.exceed_time_limit.delay,
}
CRONTABS = [
    ("*/25", "22-2"),
    (0, 9, "tue", "1-7"),
    (0, 9, "fri-mon", "10-12"),
    (0, 9, "mon-fri", "1,15"),
    (0, 0, "*/2", "*/2", "*/5"),
    ([5, 7], "3-15/4", "saturday"),
]


def observe(start):
    """Run a scenario, and return its result or error, its state and the events that its tasks recorded."""
    EVENTS.write_text("")
    result = start()
    try:
        outcome = repr(result.get(timeout=TIMEOUT_SECONDS))
    except exceptions.TimeoutError:
        raise
    except Exception as error:
        outcome = next(
            (name for name in LIBRARY_ERRORS if isinstance(error, getattr(exceptions, name))), repr(error)
        )
    # The worker runs one task at a time. The first call waits for hooks, and the others for any callbacks.
    for _ in range(3):
        echo.delay().get(timeout=TIMEOUT_SECONDS)
    return [outcome, getattr(result, "state", None), EVENTS.read_text().splitlines()]


def iter_run_times(fields):
    """Yield the times at which `crontab(*fields)` is due."""
    schedule = import_module(f"{celery.__name__}.schedules").crontab(*fields)
    moment = datetime(2027, 1, 1, tzinfo=UTC)
    if hasattr(schedule, "rule"):
        yield from parse_schedule(schedule.rule).occurrences(moment)
    while True:
        schedule.nowfun = lambda now=moment: now
        moment += schedule.remaining_estimate(moment)
        yield moment


if __name__ == "__main__":
    django.setup()
    observations = {name: observe(start) for name, start in (SCENARIOS | WORKER_SCENARIOS).items()}
    app.conf.update(task_always_eager=True)
    observations |= {f"eager {name}": observe(start) for name, start in SCENARIOS.items()}
    observations |= {
        f"crontab{fields}": list(map(str, islice(iter_run_times(fields), 30))) for fields in CRONTABS
    }
    json.dump(observations, sys.stdout)
