"""Tests for storing, validating and filtering by job headers."""

from datetime import timedelta
from random import Random
from typing import Any

import pytest
from django.db import connection
from django.tasks.exceptions import InvalidTask

from django_pgqueue import chain, task
from django_pgqueue.jobs.amend import update_claimed_job
from django_pgqueue.models import Job
from django_pgqueue.models.querysets import match_indexed_header
from django_pgqueue.serialization import MAX_HEADERS_BYTES, decode_headers
from tests.support.jobs import claim_one


@task
def greet(name: str) -> None:
    """Do nothing."""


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


# Random text, because PostgreSQL compresses index entries.
LONG_TEXT = Random(0).randbytes(2000).hex()
WIDE_TEXT = "".join(map(chr, Random(0).sample(range(0x10000, 0x100000), 5000)))


@pytest.mark.django_db
@pytest.mark.parametrize("header", ["external_id", "parent_job"])
def test_indexed_header_accepts_long_and_oddly_typed_values(header: str) -> None:
    greet.enqueue("Ann")
    lease = claim_one()
    for value in (LONG_TEXT, [LONG_TEXT], {LONG_TEXT: 1}, 7**4000, 1.5, True, None, ""):
        headers = {header: value}
        with_header = greet.using(headers=headers)
        with_header.enqueue("Ann")
        with_header.enqueue_many(["Ann", "Bob"])
        chain(with_header.s("Ann"), with_header.s("Bob")).enqueue()
        update_claimed_job(lease, headers=headers, using="default")
        assert Job.objects.filter(headers=headers).count() == 6
    for unvalidated in ({header: WIDE_TEXT}, [header], header, 1):
        Job.objects.create(task="t", headers=unvalidated)
        Job.objects.update(headers=unvalidated)


@pytest.mark.django_db
@pytest.mark.parametrize("header", ["external_id", "parent_job"])
def test_lookup_by_indexed_header_compares_the_whole_value_and_its_type(header: str) -> None:
    values: list[str | int] = [7, "7", "", "null", "%s'\"\\", LONG_TEXT, f"{LONG_TEXT}x", WIDE_TEXT]
    jobs = [Job.objects.create(task="t", headers={header: value}) for value in values]
    assert [Job.objects.get(match_indexed_header(header, value)) for value in values] == jobs


@pytest.mark.django_db
def test_other_unique_headers_take_no_space_in_indexes() -> None:
    with connection.cursor() as cursor:
        cursor.execute("CREATE TEMPORARY TABLE copied (LIKE django_pgqueue_job INCLUDING ALL)")
        sizes = []
        for headers in ("NULL", "jsonb_build_object('traceparent', n)"):
            cursor.execute("TRUNCATE copied")
            cursor.execute(
                f"INSERT INTO copied (task, headers) SELECT 't', {headers} FROM generate_series(1, 2000) AS n"
            )
            cursor.execute("SELECT pg_indexes_size('copied')")
            sizes.append(cursor.fetchone())
    assert sizes[0] == sizes[1]
