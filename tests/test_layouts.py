"""Dictionaries keep their order and their keys' types, although the stored JSON has neither."""

from datetime import timedelta
from decimal import Decimal
from functools import partial
from io import StringIO

import django.tasks
import pytest
from django.core.management import call_command
from django.urls import reverse
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from django_pgqueue import Every, InvalidPayload, chain, task
from django_pgqueue.models import Job
from django_pgqueue.serialization import (
    LAYOUT_KEY,
    TYPE_TAG,
    decode_result,
    encode_result,
)
from django_pgqueue.serialization.layouts import describe_layout, restore_layout
from django_pgqueue.tasks.schedules import register_schedules
from django_pgqueue.testing import assert_enqueued, fire_schedule, run_jobs

pytestmark = pytest.mark.django_db

VALUE = {
    "surname": "Lovelace",
    "discounts": {10: Decimal("1.5"), 7: 1e23, "8": 0, None: 1, 2.5: 2},
    "rows": [{"b": 1, "a": 2}, {"a": 3, "b": 4}, {1: 0}, {True: 0}, {1.0: 0}, {"1": 0}],
    TYPE_TAG: {"é": 1, "zz": 2, "": 3},
}


@task
def describe(value):
    return repr(value)


@task(unique_key="{value}")
def describe_unique(value):
    return repr(value)


@task
def describe_keywords(**row):
    return repr(row)


@task
def add(second, first):
    return first + second


@task
def produce():
    return VALUE


@task
async def produce_async():
    return VALUE


@task(transactional=True)
def produce_in_transaction():
    return VALUE


@task(takes_context=True)
def produce_late(context):
    with context.complete():
        return VALUE


@task(takes_context=True)
def produce_once(context):
    value = context.once("value", lambda: VALUE if context.attempt == 1 else None)
    assert repr(value) == repr(VALUE)
    if context.attempt == 1:
        raise ConnectionError
    return value


@task(takes_context=True)
def describe_results(context):
    return repr(context.results)


@task(sensitive_arguments=["value"])
def keep_secret(value):
    return {"token": {"second-secret": 1, "first": 2}}


@django.tasks.task
def django_echo(value):
    return value


PRODUCERS = [produce, produce_async, produce_in_transaction, produce_late, produce_once]


@pytest.fixture(params=["django_pgqueue.backend.PgQueueBackend", "django_pgqueue.testing.ImmediateBackend"])
def each_backend(request, settings):
    settings.TASKS = {"default": {**settings.TASKS["default"], "BACKEND": request.param}}


def finish(result):
    if describe.get_backend().has_workers:
        run_jobs(until_idle=True)
    result.refresh()
    return result.return_value


@pytest.mark.usefixtures("each_backend")
@pytest.mark.parametrize(
    "enqueue",
    [
        lambda: describe.enqueue(VALUE),
        lambda: describe.enqueue(value=VALUE),
        lambda: describe_keywords.enqueue(**VALUE),
        lambda: describe.enqueue_many([(VALUE,)])[0],
        lambda: describe.using(expires=timedelta(1)).enqueue_many([(VALUE,)])[0],
        lambda: chain(describe.s(VALUE)).enqueue().last,
    ],
)
def test_argument_keeps_layout(enqueue):
    result = enqueue()
    assert finish(result) == repr(VALUE)
    for each in (result, describe.get_backend().get_result(result.id)):
        assert repr(VALUE) in repr([each.args, each.kwargs])


@pytest.mark.usefixtures("each_backend")
@pytest.mark.parametrize("producer", PRODUCERS)
def test_result_keeps_layout(producer):
    first, last = chain(producer.s(), describe_results.s()).enqueue()
    assert finish(last) == repr([VALUE])
    assert repr(finish(first)) == repr(VALUE)


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_worker_saves_layout_of_result(harness, pool):
    ids = [harness.enqueue(each.module_path) for each in PRODUCERS]
    harness.worker("--pool", pool, "--concurrency", "1", "--lease", "60")
    for job_id in ids:
        is_saved = partial(harness.job_matches, job_id, result_layout=describe_layout(VALUE))
        harness.wait(is_saved, f"job {job_id} has a layout")


def test_argument_of_schedule_keeps_layout():
    register_schedules(describe, (Every(timedelta(1), kwargs={"value": VALUE}),))
    try:
        assert finish(fire_schedule(describe)) == repr(VALUE)
    finally:
        register_schedules(describe, ())


def test_stored_format_of_layout():
    describe_unique.enqueue({"b": 1, 7: 15})
    job = Job.objects.get(payload__args__0__b=1)
    assert job.payload == {"args": [{"7": 15, "b": 1}], "kwargs": {}, LAYOUT_KEY: "9a0b5fda4924:1,0j"}
    assert job.unique_key == "{'b': 1, '7': 15}"
    assert_enqueued(describe_unique, {7: 15, "b": 1})


def test_layout_is_stored_only_if_needed():
    add.enqueue(second=1, first=2)
    describe.enqueue({"z": {"a": 1}, "aa": 2})
    result = django_echo.enqueue({"b": 1, 7: 15})
    assert repr(finish(result)) == "{'7': 15, 'b': 1}"
    assert not Job.objects.filter(payload__has_key=LAYOUT_KEY).exists()
    assert not Job.objects.exclude(result_layout=None).exists()


def test_rows_of_table_share_one_entry():
    assert describe_layout([{"b": 1, "a": 2}] * 1000) == describe_layout({"b": 1, "a": 2})


def test_keys_that_collide_in_json_are_refused():
    with pytest.raises(InvalidPayload, match="two keys"):
        describe.enqueue({1: 0, "1": 0})


def test_layout_of_edited_dictionary_is_ignored():
    result = describe.enqueue([{7: 15}, {"b": 1, "a": 2}])
    job = Job.objects.get()
    job.payload["args"][0][0] = {"8": 15}
    job.save()
    assert finish(result) == "[{'8': 15}, {'b': 1, 'a': 2}]"


@pytest.mark.parametrize("shape", ["0", "0,0", "0,1,2", "0,-2", "x", "1j,0", "1,0|0,1", "0,1,1"])
def test_malformed_layout_is_ignored(shape):
    digest = describe_layout({"[]": 2, "a": 1}).partition(":")[0]
    assert repr(restore_layout({"a": 1, "[]": 2}, f"{digest}:{shape}")) == "{'a': 1, '[]': 2}"


@pytest.mark.parametrize("each", [describe, keep_secret])
def test_operators_never_see_layout(each, admin_client):
    result = each.enqueue({"token": {"second-secret": 1, "first": 2}})
    finish(result)
    job, output = Job.objects.get(), StringIO()
    call_command("pgqueue", "jobs", "list", "--payload", "--json", stdout=output)
    pages = [output.getvalue()]
    for name, *args in [("changelist",), ("change", job.pk), ("download", job.pk, "payload")]:
        pages.append(admin_client.get(reverse(f"admin:django_pgqueue_job_{name}", args=args)).text)
    for page in pages:
        assert "********" in page
        assert job.payload[LAYOUT_KEY][:12] not in page
        assert LAYOUT_KEY not in page


KEYS = st.sampled_from(["a", "b", "aa", "é", "", TYPE_TAG, f"{TYPE_TAG}_", "x" * 16, 2, 10, -1.5, True, None])


@settings(suppress_health_check=list(HealthCheck), deadline=None)
@given(st.recursive(st.integers(), lambda items: st.lists(items) | st.dictionaries(KEYS, items)))
def test_any_value_survives_round_trip(value):
    assert repr(decode_result(encode_result(value, extended_types=True))) == repr(value)
