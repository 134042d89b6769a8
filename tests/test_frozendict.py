"""A `frozendict` is accepted wherever a `dict` is, with the same result."""

from datetime import timedelta
from decimal import Decimal
from typing import Any

import pytest
from django.core.exceptions import ValidationError

from django_pgqueue import Cron, JobContext, task
from django_pgqueue.admin.arguments import format_value
from django_pgqueue.exceptions import InvalidPayload
from django_pgqueue.jobs.running.fingerprints import take_fingerprint
from django_pgqueue.models import Job, Schedule
from django_pgqueue.redaction import REDACTED, redact_secrets
from django_pgqueue.retry import Backoff
from django_pgqueue.serialization import reject_oversized_text
from django_pgqueue.tasks import batches, schedules
from django_pgqueue.testing import fire_schedule, run_jobs

pytestmark = pytest.mark.django_db
keys: list[str] = []
charges: list[object] = []


@task(limit="echo-{value}", concurrency=1)
def echo(value: Any = None, other: Any = None) -> Any:
    return frozendict(value=value, other=other)


@task(takes_context=True)
def charge(context: JobContext, order: Any) -> None:
    keys.append(context.idempotency_key)
    context.once("charge", lambda: charges.append(order) or frozendict(id=1))


@task(takes_context=True, backoff=frozendict({ValueError: Backoff(base=timedelta(seconds=1))}))
def check_out(context: JobContext) -> None:
    charge.call((dict if context.attempt == 3 else frozendict)(total=5))
    if context.attempt < 3:
        raise ValueError


def test_enqueue_many_passes_items_as_keyword_arguments() -> None:
    echo.enqueue_many([frozendict(other=1)] * 2)
    assert [attempt.value for attempt in run_jobs().done] == [{"value": None, "other": 1}] * 2


def test_direct_call_keeps_its_key_and_saved_values_in_retries() -> None:
    check_out.enqueue()
    assert len(run_jobs(until_idle=True).done) == 1
    assert (len(keys), len({*keys}), len(charges)) == (3, 1, 1)


def test_fingerprint_is_that_of_equal_dict() -> None:
    class Options(frozendict): ...

    assert take_fingerprint(Options(b=frozendict(c=[1]), a=2)) == take_fingerprint({"a": 2, "b": {"c": [1]}})


def test_arguments_options_and_keys_are_stored_as_for_dict() -> None:
    for kind in (dict, frozendict):
        value = kind({"z": Decimal(1), 2: kind(big=1e23)})
        echo.using(headers=kind(tenant=kind(id=1))).enqueue(value)
    first, second = Job.objects.values("payload", "headers", "limit_key")
    assert first == second


def test_declared_schedule_passes_its_arguments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedules, "_DECLARED", {})
    schedules.register_schedules(echo, (Cron("@daily", kwargs=frozendict(value=frozendict(a=1))),))
    assert fire_schedule(echo).kwargs == {"value": {"a": 1}}


def test_schedule_validates_its_arguments() -> None:
    arguments = frozendict(args=(), kwargs=frozendict(value=1))
    Schedule(name="s", task=echo.module_path, rule="@daily", arguments=arguments).full_clean()
    with pytest.raises(ValidationError, match="Write the arguments"):
        Schedule(name="s", task=echo.module_path, rule="@daily", arguments=frozendict(value=1)).full_clean()


def test_secrets_are_hidden_in_what_a_custom_redact_method_passes_on() -> None:
    redacted = redact_secrets({"login": frozendict(password="dummy", user="ada")})
    assert redacted == {"login": {"password": REDACTED, "user": "ada"}}
    assert format_value(frozendict(a="b")) == format_value({"a": "b"})


def test_size_limits_count_the_items(monkeypatch: pytest.MonkeyPatch) -> None:
    large = frozendict(text="x" * 20_000_000)
    with pytest.raises(InvalidPayload):
        reject_oversized_text(large, "The note")
    monkeypatch.setattr(batches, "MAX_HELD_BYTES", 1_000_000)
    with pytest.raises(InvalidPayload):
        batches.HeldPayloads().add_arguments([large])
