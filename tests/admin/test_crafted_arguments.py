"""A visitor may control a job's data, which must neither slow down the admin nor be mistaken for a call."""

import json
import time
import tracemalloc
from collections.abc import Callable
from typing import Any

import pytest
from django.test import Client

from django_pgqueue import task
from django_pgqueue.admin import JobAdmin
from django_pgqueue.models import Job
from django_pgqueue.models.payloads import HideSensitiveArguments
from django_pgqueue.monitoring.arguments import JobValueReader
from django_pgqueue.operations.enqueue import CannotEnqueue, enqueue_task
from django_pgqueue.redaction import REDACTED, is_secret, redact_secrets
from tests.admin.paths import JOBS
from tests.admin.search import search_jobs
from tests.support.known_tasks import define_task

MakeJob = Callable[..., Job]
# Each timed input takes a fraction of a second, and would take over ten if the work were quadratic.
MAX_SECONDS = 5
COUNT = 50_000


@task(sensitive_arguments=["rest", "extra"])
def collect(first: Any, *rest: Any, **extra: Any) -> None: ...


@task
def receive(body: Any) -> None: ...


@pytest.mark.slow
@pytest.mark.parametrize(
    "call",
    [
        {"args": [], "kwargs": {"body": {"passw" * 12_000 + "1": 1}}},
        {"args": [], "kwargs": {"body": {"passw" * 12_000 + "é": 1}}},
        {"args": [], "kwargs": {"body": {"sensitive": [-1] * COUNT, "args": [0] * COUNT}}},
        {"args": [0] * COUNT, "kwargs": {}, "sensitive": [*range(1, COUNT)]},
    ],
    ids=["long name", "long non-ASCII name", "nested call", "many sensitive arguments"],
)
def test_reading_crafted_arguments_is_fast(call: dict[str, Any]) -> None:
    text = json.dumps(call)
    started = time.process_time()
    JobValueReader().read(text, task=collect.module_path)
    assert time.process_time() - started < MAX_SECONDS


@pytest.mark.slow
@pytest.mark.parametrize("part", ["args", "kwargs"])
def test_hiding_many_sensitive_arguments_in_sql_is_fast(make_job: MakeJob, part: str) -> None:
    if part == "args":
        make_job(payload={"args": [0] * COUNT, "sensitive": [*range(COUNT)]})
    else:
        kwargs = {f"k{number}": 0 for number in range(COUNT)}
        make_job(payload={"kwargs": kwargs, "sensitive": [*kwargs]})
    started = time.monotonic()
    hidden = Job.objects.values_list(HideSensitiveArguments("payload"), flat=True).get()
    assert time.monotonic() - started < MAX_SECONDS
    assert json.dumps(hidden[part]).count(REDACTED) == COUNT


@pytest.mark.usefixtures("discover_test_tasks")
def test_long_key_is_not_copied_for_each_item_under_it() -> None:
    tracemalloc.start()
    try:
        with pytest.raises(CannotEnqueue, match="typed again"):
            enqueue_task(receive.module_path, [{"k" * 20_000: [REDACTED] * 2_000}])
        assert tracemalloc.get_traced_memory()[1] < 20_000 * 2_000 / 2
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("name", ["password1", "new_password2", "userpasswordconfirmation"])
def test_any_name_that_contains_password_is_secret(name: str) -> None:
    assert is_secret(name)


def test_only_the_payload_and_its_callback_are_passed_to_redact(monkeypatch: pytest.MonkeyPatch) -> None:
    define_task(monkeypatch, "shop.tasks.receive")
    body: Any = {"args": [], "kwargs": {}, "on_failure": {"payload": {}, "headers": {}}}
    for _ in range(95):
        body = {"headers": body}
    callback = {"payload": {"args": [""], "kwargs": {}}, "headers": {"tenant": 1}}
    payload = {"args": [], "kwargs": {"body": body}, "on_failure": callback}
    seen: list[Any] = []

    def redact(value: Any) -> Any:
        seen.append(value)
        return value

    JobValueReader(redact).read(json.dumps(payload), task="shop.tasks.receive")
    assert len(seen) == 3
    assert seen == [callback["payload"], callback["headers"], payload]
    seen.clear()
    JobValueReader(redact).read(json.dumps(payload))  # A result or headers can look like a payload.
    assert seen == [payload]


def test_argument_cannot_break_a_redact_method_that_expects_a_call(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    def redact(self: Any, value: Any) -> Any:
        return {} if "diagnosis" in value.get("kwargs", {}) else value

    monkeypatch.setattr(JobAdmin, "redact", redact)
    job = make_job(payload={"args": [], "kwargs": {"body": {"headers": {"kwargs": 1}}}})
    assert superuser_client.get(JOBS).status_code == 200
    assert search_jobs(superuser_client, "headers") == [job.pk]


def test_data_cannot_hide_itself_from_operators(monkeypatch: pytest.MonkeyPatch) -> None:
    define_task(monkeypatch, "shop.tasks.receive")
    data = {"args": ["visible"], "sensitive": [0]}
    payload = {"args": [], "kwargs": {"body": data}}
    assert JobValueReader().read(json.dumps(payload), task="shop.tasks.receive") == payload
    assert JobValueReader().read(json.dumps(data)) == data


def test_long_names_are_not_kept_in_memory() -> None:
    is_secret.cache_clear()
    name = "a" * 1000 + "_token"
    assert redact_secrets({name: "x", "short": "x"}) == {name: REDACTED, "short": "x"}
    assert is_secret.cache_info().currsize == 1
