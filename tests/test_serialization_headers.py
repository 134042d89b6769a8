"""Tests for storing, validating and filtering by job headers."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest
from django.db import connection

from django_pgqueue import task
from django_pgqueue.compat import InvalidTask
from django_pgqueue.models import Job
from django_pgqueue.serialization import MAX_HEADERS_BYTES, decode_headers


@task
def greet(name: str) -> None:
    """Do nothing."""


@pytest.mark.essential
@pytest.mark.django_db
def test_chained_headers_merge_and_later_values_win() -> None:
    tenant_task = greet.using(headers={"tenant": 42, "region": "eu"})
    result = tenant_task.using(headers={"region": "us", "trace": ["a", None]}).enqueue("Ann")
    expected = {"tenant": 42, "region": "us", "trace": ["a", None]}
    assert Job.objects.get().headers == expected
    assert result.headers == greet.get_result(result.id).headers == expected
    assert tenant_task.enqueue("Bob").headers == {"tenant": 42, "region": "eu"}
    with pytest.raises(TypeError):
        result.headers["tenant"] = 43  # type: ignore[index]


@pytest.mark.django_db
def test_job_without_headers_stores_null() -> None:
    results = [greet.enqueue("Ann"), greet.using(headers={}).enqueue("Bob")]
    assert [dict(result.headers) for result in results] == [{}, {}]
    assert set(Job.objects.values_list("headers", flat=True)) == {None}


@pytest.mark.django_db
def test_enqueue_many_stores_headers_on_every_job() -> None:
    headers = {"tenant": 'a\tb\\n "c"\n', "none": None}
    results = greet.using(headers=headers, run_after=timedelta(hours=1)).enqueue_many(["Ann", "Bob"])
    assert [dict(result.headers) for result in results] == [headers, headers]
    assert set(Job.objects.values_list("state", flat=True)) == {"scheduled"}


@pytest.mark.parametrize(
    ("headers", "message"),
    [
        ("tenant=42", r"headers must be a dict, such as \{'tenant': 42\}, not a builtins.str"),
        (
            {"note": "x" * MAX_HEADERS_BYTES},
            f"headers take 4107 bytes as JSON, more than {MAX_HEADERS_BYTES}",
        ),
        ({"at": object()}, r"headers\['at'\] is a builtins.object; JSON supports"),
        ({"a": "\x00"}, r"headers\['a'\] contains a NUL character"),
    ],
)
def test_invalid_headers_raise_without_leaking_values(headers: Any, message: str) -> None:
    with pytest.raises(InvalidTask, match=message) as caught:
        greet.using(headers=headers)
    assert "xxx" not in str(caught.value)


def test_task_repr_omits_headers() -> None:
    assert "s3cret" not in repr(greet.using(headers={"token": "s3cret"}))


@pytest.mark.parametrize("text", [None, "[1]", '"text"', "null"])
def test_non_object_headers_decode_as_empty(text: str | None) -> None:
    assert decode_headers(text) == {}


@pytest.mark.django_db
def test_filtering_by_header_uses_index() -> None:
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO django_pgqueue_job (task, headers) SELECT 't', CASE WHEN n % 10 = 0"
            " THEN jsonb_build_object('tenant', n) END FROM generate_series(1, 20000) AS n"
        )
        cursor.execute("ANALYZE django_pgqueue_job")
    found = Job.objects.filter(headers__contains={"tenant": 500})
    assert found.count() == 1
    assert "pgqueue_job_headers" in found.order_by("-pk")[:50].explain()
