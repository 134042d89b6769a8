"""Tests for the functions behind the admin's Enqueue form."""

import sys
from typing import Any
from unittest.mock import patch
from uuid import UUID

import pytest
from django.db import DatabaseError
from django.db.models import QuerySet
from django.utils.functional import SimpleLazyObject

from django_pgqueue import Cron, Middleware, task
from django_pgqueue.models import Event, Job
from django_pgqueue.operations.enqueue import (
    CannotEnqueue,
    enqueue_task,
    get_enqueue_refusal,
    parse_json_arguments,
)
from django_pgqueue.serialization import TYPE_TAG
from django_pgqueue.testing import run_jobs

pytestmark = pytest.mark.django_db


@pytest.fixture(autouse=True)
def discover_this_module(settings: Any) -> None:
    backend = settings.TASKS["default"]
    settings.TASKS = {"default": {**backend, "OPTIONS": {**backend["OPTIONS"], "TASK_MODULES": [__name__]}}}


class OverwritingMiddleware(Middleware):
    def add_headers(self, task: Any, headers: dict[str, Any]) -> None:
        headers["tenant"] = "public"


@task(aliases=["old.tasks.bounce"])
def echo(value: Any = None) -> Any:
    return value


@task(queue_name="reports", limit="customer-{customer}", concurrency=1, middleware=[OverwritingMiddleware])
def export(customer: int) -> None: ...


@task(unique_key=lambda pk, text: f"{pk}")
def keep(order_id: int, text: str) -> None: ...


@task(unique_key="{order_id}", on_duplicate="replace")
def debounce(order_id: int, text: str) -> None: ...


@task(sensitive_arguments=["phrase"])
def unlock(vault: str, phrase: str = "") -> None: ...


def enqueue_json(path: str, args: str = "", kwargs: str = "") -> None:
    enqueue_task(path, parse_json_arguments(args, list), parse_json_arguments(kwargs, dict))


def test_options_limits_and_middleware_apply_and_the_actor_is_recorded() -> None:
    result = enqueue_task(export.module_path, kwargs={"customer": 4711}, by="anna")
    job, event = Job.objects.get(), Event.objects.get()
    assert (result.job_id, result.outcome, result.database) == (job.pk, "enqueued", "default")
    assert (job.queue, job.state, job.headers) == ("reports", "blocked", {"tenant": "public"})
    assert "customer-4711" in str(job.limit_key)
    assert (event.job_id, event.kind, event.actor, event.note) == (job.pk, "enqueued", "anna", "")


def test_job_is_rolled_back_if_its_event_cannot_be_saved() -> None:
    with patch.object(QuerySet, "create", side_effect=DatabaseError), pytest.raises(DatabaseError):
        enqueue_task(echo.module_path)
    assert not Job.objects.exists()


def test_duplicate_is_not_attributed_to_the_operator() -> None:
    existing = keep.enqueue(1, "old")
    result = enqueue_task(keep.module_path, [1, "new"], by="anna")
    assert (str(result.job_id), result.outcome) == (existing.id, "duplicate")
    assert not Event.objects.exists()


def test_replacement_is_reported_and_recorded() -> None:
    existing = debounce.enqueue(1, "old")
    result = enqueue_task(debounce.module_path, [1, "new"], by="anna")
    assert (str(result.job_id), result.outcome) == (existing.id, "replaced")
    assert [*Event.objects.order_by("pk").values_list("kind", "actor")] == [
        ("replaced", ""),
        ("enqueued", "anna"),
    ]


@pytest.mark.parametrize(
    ("path", "message"),
    [
        ("os.system", "has not discovered"),
        ("this.s", "has not discovered"),
        (f"{__name__}.LAZY", "has not discovered"),
        (f"{__name__}.enqueue_json", "has not discovered"),
        ("", "has not discovered"),
        ("export", "has not discovered"),
        (f"{__name__}.exprot", "has not discovered"),
        ("celery:shop.tasks.add", "belongs to an integration"),
        (unlock.module_path, "has sensitive arguments"),
    ],
)
def test_only_discovered_tasks_without_sensitive_arguments_are_accepted(
    path: str, message: str, django_assert_num_queries: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(globals(), "LAZY", SimpleLazyObject(lambda: pytest.fail("The path was evaluated.")))
    with django_assert_num_queries(0):
        assert get_enqueue_refusal(echo.module_path) is None and get_enqueue_refusal(path) is not None
        with pytest.raises(ValueError, match=message):
            enqueue_task(path, ["main"])
    assert "this" not in sys.modules


def test_task_of_another_backend_is_not_run_in_the_request(settings: Any) -> None:
    backend = {**settings.TASKS["default"], "BACKEND": "django_pgqueue.testing.ImmediateBackend"}
    settings.TASKS = {"default": backend}
    with pytest.raises(ValueError, match="its backend is not this queue"):
        enqueue_task("testproject.shop.tasks.summarize_orders")


def test_typed_json_cannot_forge_a_type_tag() -> None:
    value = {TYPE_TAG: "uuid", "value": str(UUID(int=1))}
    result = enqueue_task("old.tasks.bounce", [value])
    run_jobs()
    assert echo.get_result(str(result.job_id)).return_value == value


def test_large_integer_is_stored_exactly() -> None:
    enqueue_json(keep.module_path, f"[{2**70}]", '{"text": "a"}')
    assert Job.objects.get().payload == {"args": [2**70], "kwargs": {"text": "a"}}


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"kwargs": "{'value': 1}"}, "This is not valid JSON"),
        ({"kwargs": '{"value": 1, "value": 2}'}, "'value' appears twice"),
        ({"args": "42"}, "Expected JSON such as"),
        ({"args": "[" * 100_000}, "not valid JSON"),
        ({"args": "[NaN]"}, r"args\[0\] is nan"),
        ({"args": "[1e999]"}, r"args\[0\] is inf"),
        ({"args": '["\\u0000"]'}, "NUL"),
        ({"args": "[1, 2]"}, "too many positional"),
        ({"kwargs": '{"valeu": 1}'}, "unexpected keyword argument 'valeu'"),
        ({"kwargs": '{"value": {"url": "ftp://a:********@b"}}'}, r"typed again: value\['url'\]"),
    ],
)
def test_invalid_arguments_are_rejected(fields: dict[str, str], message: str) -> None:
    with pytest.raises(CannotEnqueue, match=message):
        enqueue_json(echo.module_path, **fields)
    assert not Job.objects.exists()


def test_periodic_task_that_takes_a_context_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_pgqueue.tasks.schedules._DECLARED", {})

    def echo(context: Any) -> None: ...

    echo.__qualname__ = "echo"
    periodic = task(takes_context=True, schedule=Cron("0 3 * * *"))(echo)
    monkeypatch.setattr(sys.modules[__name__], "echo", periodic)
    with pytest.raises(ValueError, match="Run its schedule now instead"):
        enqueue_task(periodic.module_path)
