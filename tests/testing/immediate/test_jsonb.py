"""The test helpers change JSON values as a worker does. Only headers get the key order of jsonb."""

import json
from datetime import timedelta

import pytest
from django.db import connection

from django_pgqueue import JobContext, Retry, chain, task
from django_pgqueue.testing import run_jobs

pytestmark = [pytest.mark.compat, pytest.mark.django_db]

VALUE = {"name": [{"zz": -0.0, "é": 1e-7, "b": 1.0}], "id": 1, "Zz": 2, "ää": 3, "abc": 4, "": 5}
SEEN: dict[str, object] = {}


@task
def echo(value):
    return VALUE


@task(takes_context=True)
def observe(context: JobContext, value, **kwargs):
    SEEN[f"once {context.attempt}"] = context.once("key", lambda: VALUE)
    if context.attempt == 1:
        raise Retry(after=timedelta(0))
    SEEN.update(args=value, kwargs=kwargs, headers=dict(context.headers), results=context.results[0])
    return VALUE


@pytest.mark.parametrize("backend", ["testing.ImmediateBackend", "backend.PgQueueBackend"])
def test_values_are_as_postgresql_returns_them(settings, backend: str) -> None:
    settings.TASKS = {"default": {**settings.TASKS["default"], "BACKEND": f"django_pgqueue.{backend}"}}
    with connection.cursor() as cursor:
        cursor.execute("SELECT %s::jsonb::text", [json.dumps(VALUE)])
        headers = repr(json.loads(cursor.fetchone()[0]))  # Equality ignores the order and the sign of zero.
    expected = repr(VALUE).replace("-0.0", "0.0")
    assert len({headers, expected, repr(VALUE)}) == 3
    SEEN.clear()

    result = chain(echo.s(None), observe.using(headers=VALUE).s(VALUE, **VALUE)).enqueue().last
    if backend.endswith("PgQueueBackend"):
        assert repr(run_jobs(until_idle=True).done[-1].value) == expected
    result.refresh()
    SEEN.update(return_value=result.return_value, stored_args=result.args[0])

    assert len(SEEN) == 8
    assert {name: repr(value) for name, value in SEEN.items()} == dict.fromkeys(SEEN, expected) | {
        "headers": headers
    }
