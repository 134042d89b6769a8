"""Tests for `operations.enqueue_task()` and `pgqueue enqueue`."""

from __future__ import annotations

import json
import sys
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from io import StringIO
from typing import Any
from unittest.mock import patch
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from django.core.management import CommandError, call_command
from django.db import DatabaseError
from django.db.models import QuerySet
from django.utils.functional import SimpleLazyObject

from django_pgqueue import Cron, Middleware, chain, task
from django_pgqueue.models import Event, Job
from django_pgqueue.operations import can_enqueue_task, enqueue_task
from django_pgqueue.serialization import TYPE_TAG
from django_pgqueue.testing import run_jobs

pytestmark = pytest.mark.django_db

FIRST, SECOND = UUID(int=1), UUID(int=2)
BERLIN = ZoneInfo("Europe/Berlin")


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


@task(middleware=[OverwritingMiddleware])
def report(job_id: str) -> None: ...


@task(queue_name="reports", limit="customer-{customer}", concurrency=1, middleware=[OverwritingMiddleware])
def export(customer: int) -> None: ...


@task(middleware=[OverwritingMiddleware], on_failure=report)
def invoice(customer: int) -> None: ...


@task(takes_context=True)
async def spread(context: Any, first: Any, /, second: Any, *rest: Any, last: Any = None) -> list[Any]:
    return [first, second, list(rest), last]


@task(unique_key=lambda pk, text: f"{pk}")
def keep(order_id: int, text: str) -> None: ...


@task(unique_key="{order_id}", on_duplicate="replace")
def debounce(order_id: int, text: str) -> None: ...


@task(sensitive_arguments=["phrase"])
def unlock(vault: str, phrase: str = "") -> None: ...


def rerun(original: Any, *args: Any, **kwargs: Any) -> Any:
    """Run a job again, and return the result of the new job."""
    result = enqueue_task(original.task.module_path, args, kwargs, rerun_of=original, by="anna")
    return original.task.get_result(str(result.job_id))


def run_command(*args: str) -> str:
    call_command("pgqueue", "enqueue", *args, stdout=(out := StringIO()))
    return out.getvalue()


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
        (f"{__name__}.rerun", "has not discovered|Did you mean"),
        ("", "has not discovered"),
        ("export", f"Did you mean .*{__name__}.export"),
        (f"{__name__}.exprot", f"Did you mean .*{__name__}.export"),
        ("celery:shop.tasks.add", "belongs to an integration"),
        (unlock.module_path, "has sensitive arguments"),
    ],
)
def test_only_discovered_tasks_without_sensitive_arguments_are_accepted(
    path: str, message: str, django_assert_num_queries: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(globals(), "LAZY", SimpleLazyObject(lambda: pytest.fail("The path was evaluated.")))
    with django_assert_num_queries(0):
        assert can_enqueue_task(echo.module_path) and not can_enqueue_task(path)
        with pytest.raises(ValueError, match=message):
            enqueue_task(path, ["main"])
    assert "this" not in sys.modules


def test_task_of_another_backend_is_not_run_in_the_request(settings: Any) -> None:
    backend = {**settings.TASKS["default"], "BACKEND": "django_pgqueue.testing.ImmediateBackend"}
    settings.TASKS = {"default": backend}
    with pytest.raises(ValueError, match="its backend is not this queue"):
        enqueue_task("testproject.shop.tasks.summarize_orders")


def test_typed_json_cannot_forge_a_type_tag() -> None:
    value = {TYPE_TAG: "uuid", "value": str(FIRST)}
    result = enqueue_task("old.tasks.bounce", [value])
    run_jobs()
    assert echo.get_result(str(result.job_id)).return_value == value


def test_rerun_keeps_options_and_headers_and_links_to_the_original() -> None:
    headers = {"tenant": "acme", "schedule": "nightly", "scheduled_for": "2026-01-01T00:00:00+00:00"}
    options: dict[str, Any] = {"queue_name": "reports", "max_attempts": 1, "timeout": timedelta(seconds=7)}
    original = invoice.using(**options).enqueue(1)
    Job.objects.update(priority=3, headers=headers)
    new = rerun(original, customer=2)
    assert new.headers == {"tenant": "acme", "parent_job": int(original.id)}
    assert Job.objects.get(pk=new.id).payload["on_failure"]["headers"]["tenant"] == "acme"
    assert {name: getattr(new.task, name) for name in options} == options
    assert new.task.priority == 3
    assert Event.objects.values_list("job_id", "note").get() == (int(new.id), f"rerun of job {original.id}")


def test_rerun_passes_arguments_by_position_where_the_original_did() -> None:
    assert rerun(keep.enqueue(1, "a"), order_id=2, text="b").args == [2, "b"]
    original = spread.enqueue(1, FIRST, FIRST, last=4)
    new = rerun(original, str(SECOND), str(FIRST), first=5, second=str(SECOND), last=6)
    run_jobs()
    new.refresh()
    assert new.return_value == [5, SECOND, [SECOND, FIRST], 6]
    with pytest.raises(ValueError, match="'second' is missing"):
        rerun(original, str(FIRST), first=5)


@pytest.mark.parametrize(
    ("stored", "typed", "expected"),
    [
        (FIRST, str(SECOND), SECOND),
        (FIRST, None, None),
        (str(FIRST), str(SECOND), str(SECOND)),
        (Decimal("1.50"), "2.10", Decimal("2.10")),
        (date(2026, 1, 1), "2026-02-03", date(2026, 2, 3)),
        (time(8), "09:30:00", time(9, 30)),
        (timedelta(days=-1), "2 days, 3:00:00", timedelta(days=2, hours=3)),
        (datetime(2026, 1, 1, tzinfo=BERLIN), "2026-07-01 10:00Z", datetime(2026, 7, 1, 12, tzinfo=BERLIN)),
        ({"ids": [FIRST]}, {"ids": [str(FIRST), str(SECOND)]}, {"ids": [FIRST, SECOND]}),
        (2**70, 2**70 + 1, 2**70 + 1),
    ],
)
def test_rerun_converts_text_to_the_original_type(stored: Any, typed: Any, expected: Any) -> None:
    assert repr(rerun(echo.enqueue(stored), value=typed).args) == repr([expected])
    assert repr(rerun(echo.enqueue(value=stored), typed).args) == repr([expected])


@pytest.mark.parametrize(
    ("stored", "typed"),
    [
        (FIRST, "one"),
        (Decimal(1), 1.1),
        (Decimal(1), "NaN"),
        (datetime(2026, 1, 1, tzinfo=UTC), "2026-01-02 00:00"),
        (["text", FIRST], [str(FIRST)]),
    ],
)
def test_rerun_refuses_a_value_that_would_lose_its_type(stored: Any, typed: Any) -> None:
    with pytest.raises(ValueError, match=r"^value must"):
        rerun(echo.enqueue(stored), value=typed)


def test_rerun_accepts_asterisks_that_the_original_really_contains() -> None:
    assert rerun(keep.enqueue(1, "*" * 20), order_id=2, text="*" * 20).args == [2, "*" * 20]


@pytest.mark.parametrize(
    ("columns", "message"),
    [
        ({"payload": {"args": ["x"], "sensitive": [0]}}, "has sensitive arguments"),
        ({"payload": {"retry_refusal": "It is in a chord."}}, "It is in a chord"),
        ({"payload": {"args": ["x" * 100_000]}}, "too large"),
        ({"payload": [1]}, "malformed"),
        ({"payload": {"kwargs": {"old": {TYPE_TAG: "uuid", "value": str(FIRST)}}}}, "no longer matches"),
        ({"queue": "removed"}, "no longer matches"),
        ({"backend": "removed"}, "no longer matches"),
        ({"task": export.module_path}, "belongs to"),
        ({"task": spread.module_path, "headers": {"schedule": "nightly"}}, "context comes from"),
    ],
)
def test_job_that_cannot_run_again_is_refused(columns: dict[str, Any], message: str) -> None:
    job = Job.objects.create(**{"task": echo.module_path, **columns})
    with pytest.raises(ValueError, match=message):
        enqueue_task(echo.module_path, rerun_of=job)
    assert Job.objects.count() == 1


def test_workflow_step_runs_again_on_its_own_unless_it_takes_a_context() -> None:
    _, plain, with_context = chain(echo.s(1), echo.s(2), spread.s(1, 2)).enqueue()
    job = Job.objects.get(pk=rerun(plain, value=3).id)
    assert (job.state, job.has_dependents) == ("ready", None)
    with pytest.raises(ValueError, match="context comes from"):
        rerun(with_context, first=1, second=2)


def test_command_enqueues_and_reports_duplicates(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOGNAME", "root-anna")
    output = run_command(keep.module_path, "--args", f"[{2**70}]", "--kwargs", '{"text": "a"}')
    job = Job.objects.get()
    assert (output, job.payload) == (f"Enqueued job {job.pk}.\n", {"args": [2**70], "kwargs": {"text": "a"}})
    assert Event.objects.get().actor == "root-anna"
    assert "No new job" in run_command(keep.module_path, "--args", f'[{2**70}, "b"]')
    assert json.loads(run_command(echo.module_path, "--json", "--by", "bob")) == {
        "job_id": Event.objects.get(actor="bob").job_id,
        "task": echo.module_path,
        "database": "default",
        "outcome": "enqueued",
    }


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--kwargs", "{'value': 1}"], "--kwargs: This is not valid JSON"),
        (["--kwargs", '{"value": 1, "value": 2}'], "'value' appears twice"),
        (["--args", "42"], "--args: Expected JSON such as"),
        (["--args", "[" * 100_000], "not valid JSON"),
        (["--args", "[NaN]"], r"args\[0\] is nan"),
        (["--args", "[1e999]"], r"args\[0\] is inf"),
        (["--args", '["\\u0000"]'], "NUL"),
        (["--args", "[1, 2]"], "too many positional"),
        (["--kwargs", '{"valeu": 1}'], "unexpected keyword argument 'valeu'"),
        (["--kwargs", '{"value": {"url": "ftp://a:********@b"}}'], r"typed again: value\['url'\]"),
    ],
)
def test_command_rejects_invalid_arguments(options: list[str], message: str, settings: Any) -> None:
    settings.LANGUAGE_CODE = "de"
    with pytest.raises(CommandError, match=message) as caught:
        run_command(echo.module_path, *options)
    assert caught.value.returncode == 2
    assert not Job.objects.exists()


def test_failure_callback_of_a_sensitive_task_cannot_run_again() -> None:
    job = Job.objects.create(task=report.module_path, payload={"args": ["1"], "kwargs": {}, "sensitive": []})
    with pytest.raises(ValueError, match="sensitive arguments"):
        enqueue_task(report.module_path, ["1"], rerun_of=job.pk)


def test_rerun_does_not_take_the_external_id() -> None:
    original = echo.using(headers={"external_id": "evt-1"}).enqueue()
    job_id = enqueue_task(echo.module_path, rerun_of=original.id).job_id
    assert Job.objects.get(pk=job_id).headers == {"parent_job": int(original.id)}


def test_periodic_task_that_takes_a_context_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_pgqueue.tasks.schedules._DECLARED", {})

    def echo(context: Any) -> None: ...

    echo.__qualname__ = "echo"
    periodic = task(takes_context=True, schedule=Cron("0 3 * * *"))(echo)
    monkeypatch.setattr(sys.modules[__name__], "echo", periodic)
    with pytest.raises(ValueError, match="Run its schedule now instead"):
        enqueue_task(periodic.module_path)
