"""Tests for declaring sensitive arguments, and for recording them in the payload."""

import json
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import wraps
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.tasks.exceptions import InvalidTask

from django_pgqueue import Every, Limit, chain, task
from django_pgqueue.models import Job, Schedule
from django_pgqueue.policies.schedules import build_schedule_request
from django_pgqueue.tasks.schedules import _build_schedule_declaration, normalize_schedules
from django_pgqueue.tasks.sensitive import find_sensitive_arguments
from django_pgqueue.testing import run_jobs


@task(sensitive_arguments=["phrase"])
def unlock(vault: str, phrase: str = "") -> str:
    return phrase


def plain(vault: str, phrase: str, *more: str, code: str = "", **options: str) -> None: ...


def with_context(context: Any, vault: str, phrase: str) -> None: ...


@wraps(plain)
def decorated(*args: Any, **kwargs: Any) -> None:
    plain("supplied by the decorator", *args, **kwargs)


@wraps(plain)
def renamed(secret: str) -> None: ...


@pytest.mark.parametrize(
    ("function", "name", "arg_count", "keywords", "expected"),
    [
        (plain, "phrase", 3, ["code"], [1]),
        (plain, "phrase", 1, ["phrase", "code"], ["phrase"]),
        (plain, "code", 4, ["code", "extra"], ["code"]),
        (plain, "code", 2, [], []),
        (plain, "more", 4, ["code"], [2, 3]),
        (plain, "options", 1, ["phrase", "code", "extra"], ["extra"]),
        (with_context, "phrase", 2, [], [1]),
        (decorated, "phrase", 2, ["code"], [0, 1]),
        (decorated, "phrase", 0, ["phrase", "code"], ["phrase"]),
        (decorated, "code", 1, ["code", "extra"], ["code"]),
        (renamed, "secret", 1, [], [0]),
    ],
)
def test_parameter_is_matched_to_positions_and_keywords(
    function: Callable[..., Any], name: str, arg_count: int, keywords: list[str], expected: list[Any]
) -> None:
    options: dict[str, Any] = {"sensitive_arguments": [name], "takes_context": function is with_context}
    declared = task(**options)(function)
    assert find_sensitive_arguments(declared, [""] * arg_count, dict.fromkeys(keywords)) == expected


@pytest.mark.parametrize(
    ("function", "options", "message"),
    [
        (plain, {"sensitive_arguments": "phrase"}, "must be a list of parameter names.*not 'phrase'"),
        (plain, {"sensitive_arguments": ["frase"]}, "'frase', which is not a parameter.*vault, phrase"),
        (renamed, {}, r"'phrase', which is not a parameter.*\(secret\)"),
        (plain, {"unique_key": "{vault}-{phrase}"}, "unique_key=.* would reveal phrase"),
        (plain, {"limit": "{phrase}", "concurrency": 1}, "limit=.* would reveal phrase"),
        (plain, {"limit": Limit("phrase:{phrase}", 1)}, "limit=.* would reveal phrase"),
    ],
)
def test_invalid_declaration_is_rejected(
    function: Callable[..., Any], options: dict[str, Any], message: str
) -> None:
    with pytest.raises(InvalidTask, match=message):
        task(**{"sensitive_arguments": ["phrase"], **options})(function)


def test_using_rejects_a_key_that_reveals_a_sensitive_argument() -> None:
    with pytest.raises(InvalidTask, match="would reveal phrase"):
        unlock.using(unique_key="{phrase}")


@pytest.mark.django_db
def test_every_way_to_enqueue_records_the_sensitive_arguments() -> None:
    calls = [("a", "hunter2"), frozendict(vault="b", phrase="hunter2")]
    unlock.enqueue("a", "hunter2")
    async_to_sync(unlock.aenqueue)("b", phrase="hunter2")
    unlock.enqueue_many(calls)
    unlock.using(unique_key="{vault}").enqueue_many(calls)
    chain(unlock.s("a", "hunter2"), unlock.s("b", phrase="hunter2")).enqueue()
    assert [job.payload["sensitive"] for job in Job.objects.order_by("pk")] == [[1], ["phrase"]] * 4


@pytest.mark.django_db
def test_replacing_a_job_replaces_its_sensitive_arguments() -> None:
    replacing = unlock.using(unique_key="{vault}", on_duplicate="replace")
    replacing.enqueue("a")
    assert "sensitive" not in Job.objects.get().payload
    replacing.enqueue("a", phrase="hunter2")
    assert Job.objects.get().payload["sensitive"] == ["phrase"]


@pytest.mark.django_db
def test_task_receives_the_real_value() -> None:
    unlock.enqueue("a", "hunter2")
    assert [attempt.value for attempt in run_jobs()] == ["hunter2"]


def test_schedule_and_its_jobs_record_the_sensitive_arguments() -> None:
    (every,) = normalize_schedules(Every(timedelta(hours=1), kwargs={"vault": "a", "phrase": "hunter2"}))
    schedule = Schedule(name="open", **_build_schedule_declaration(unlock, every).field_values)
    assert schedule.arguments["sensitive"] == ["phrase"]
    request = build_schedule_request(schedule, unlock, datetime.now(UTC))
    assert json.loads(request.payload)["sensitive"] == ["phrase"]
