"""Tests for the job detail page, including unusual and oversized data."""

import json
import re
from collections.abc import Callable
from typing import Any

import pytest
from django.db import connection
from django.db.models import JSONField, Value
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from django_pgqueue.admin.jobs import job_detail
from django_pgqueue.models import Event, Failure, Job, Rejection
from django_pgqueue.tracebacks import format_exception_as_text
from tests.admin.helpers import get_data_queries, get_page_text
from tests.admin.paths import JOBS

BASE = "/admin/django_pgqueue/"
MakeJob = Callable[..., Job]


def get_timeline_titles(page: Any) -> list[str]:
    """Return the timeline's entries without their times."""
    return [event.title for event in page.context["timeline"]]


UNUSUAL_FIELDS: list[dict[str, Any]] = [
    {"task": "gone.away"},
    {"task": ""},
    {"task": "no_dots"},
    {"payload": {}},
    {"payload": Value(None, JSONField())},
    {"payload": [1, 2]},
    {"payload": "text"},
    {"payload": {"args": "no list", "kwargs": None}},
    {"state": "done", "finished_at": None, "result": {"x": [None, True, 1.5]}},
    {"state": "running", "last_attempted_at": None, "started_at": None, "worker_ids": []},
    {"state": "running", "generation": 2**62, "worker_ids": ["one"]},
    {"generation": 5, "worker_ids": ["", "b"]},
    {"state": "cancelled", "cancel_requested_at": timezone.now(), "queue": "", "backend": "gone"},
    {"priority": -100, "unique_key": ""},
]


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("fields", UNUSUAL_FIELDS)
def test_pages_render_for_unusual_field_values(
    fields: dict[str, Any], superuser_client: Client, make_job: MakeJob
) -> None:
    job = make_job(fields.get("state", "ready"), **{k: v for k, v in fields.items() if k != "state"})
    Failure.objects.create(job=job, generation=9, kind="error")
    Rejection.objects.create(job_id=job.pk, generation=0, action="complete", verdict="missing")
    Event.objects.create(job_id=job.pk, generation=-1, kind="released")
    with connection.cursor() as cursor:
        cursor.execute("UPDATE django_pgqueue_failure SET kind = 'novel'")
        cursor.execute("UPDATE django_pgqueue_event SET kind = 'novel'")
        cursor.execute("UPDATE django_pgqueue_rejection SET verdict = 'novel', action = 'novel'")
    for url in (
        JOBS,
        f"{JOBS}{job.pk}/change/",
        f"{JOBS}{job.pk}/delete/",
        f"{JOBS}{job.pk}/history/",
        f"{BASE}failure/",
        f"{BASE}failure/{Failure.objects.get().pk}/change/",
        f"{BASE}rejection/",
        f"{BASE}rejection/{Rejection.objects.get().pk}/change/",
    ):
        is_refused = job.state == "running" and url.endswith("/delete/")
        assert superuser_client.get(url, follow=is_refused).status_code == 200


def test_job_page_renders_with_huge_numbers_or_deeply_nested_arguments(
    superuser_client: Client, make_job: MakeJob
) -> None:
    long, deep = make_job(), make_job()
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE django_pgqueue_job SET payload = ('{\"n\": ' || repeat('9', 5000) || ', \"x\": 1e400}')::jsonb"
            " WHERE id = %s",
            [long.pk],
        )
        cursor.execute(
            "UPDATE django_pgqueue_job SET payload = (repeat('[', 5000) || repeat(']', 5000))::jsonb WHERE id = %s",
            [deep.pk],
        )
    for job in (long, deep):
        assert superuser_client.get(f"{JOBS}{job.pk}/change/").status_code == 200
        assert superuser_client.get(f"{JOBS}{job.pk}/download/payload/").status_code == 200


@pytest.mark.slow
def test_long_job_history_is_truncated_with_link_to_the_rest(
    superuser_client: Client, make_job: MakeJob
) -> None:
    job = make_job("running", generation=400, worker_ids=[f"w{number}" for number in range(1, 401)])
    Failure.objects.bulk_create(
        Failure(job=job, generation=number, kind="error", traceback="t" * 40_000) for number in range(1, 400)
    )
    Event.objects.bulk_create(
        Event(job_id=job.pk, generation=number, kind="snoozed", actor="w", note="n" * 40_000)
        for number in range(1, 400)
    )
    with CaptureQueriesContext(connection) as captured:
        page = superuser_client.get(f"{JOBS}{job.pk}/change/")
    assert len(get_data_queries(captured)) <= 8
    assert len(page.content) < 1_000_000
    assert "350 earlier attempts are not shown" in get_timeline_titles(page)
    assert "Claimed as generation 400" in get_timeline_titles(page)
    assert "Snoozed, generation 399" in get_timeline_titles(page)
    assert "Snoozed, generation 349" not in get_timeline_titles(page)
    assert f"{BASE}failure/?job={job.pk}" in page.content.decode()


def test_job_page_query_count_does_not_grow_with_job_history(
    superuser_client: Client, make_job: MakeJob
) -> None:
    plain, busy = make_job(), make_job("done", worker_ids=["a"] * 30, generation=30)
    for number in range(30):
        Failure.objects.create(job=busy, generation=number, kind="error", traceback="t")
        Rejection.objects.create(job_id=busy.pk, generation=number, action="complete", verdict="superseded")
        Event.objects.create(job_id=busy.pk, generation=number, kind="snoozed")

    def count(job: Job) -> int:
        with CaptureQueriesContext(connection) as captured:
            superuser_client.get(f"{JOBS}{job.pk}/change/")
        return len(get_data_queries(captured))

    assert count(plain) == count(busy) <= 8


def test_large_arguments_are_truncated_and_downloadable(superuser_client: Client, make_job: MakeJob) -> None:
    payload = {"args": ["é" * 100_000], "kwargs": {}}
    job = make_job("done", payload=payload, result={"mail": "sent"})
    page = superuser_client.get(f"{JOBS}{job.pk}/change/").content.decode()
    assert len(page) < 100_000
    assert "Showing the first" in page
    file = superuser_client.get(f"{JOBS}{job.pk}/download/payload/")
    assert json.loads(file.content) == payload
    assert file["Content-Disposition"] == f'attachment; filename="job-{job.pk}-payload.json"'
    assert file["Content-Type"] == "application/json"
    assert json.loads(superuser_client.get(f"{JOBS}{job.pk}/download/result/").content) == {"mail": "sent"}


def test_oversized_arguments_are_not_displayed(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_detail, "MAX_DISPLAY_BYTES", 100)
    job = make_job(payload={"args": ["x" * 1000], "kwargs": {}})
    page = superuser_client.get(f"{JOBS}{job.pk}/change/").content.decode()
    assert "Too large to show" in page
    assert "xxxxxxxx" not in page


@pytest.mark.parametrize("path", ["task", "worker_ids", "payload__kwargs"])
def test_only_arguments_and_result_can_be_downloaded(
    path: str, superuser_client: Client, make_job: MakeJob
) -> None:
    assert superuser_client.get(f"{JOBS}{make_job().pk}/download/{path}/").status_code == 404


def test_download_returns_404_for_missing_job_or_result(superuser_client: Client, make_job: MakeJob) -> None:
    assert superuser_client.get(f"{JOBS}{make_job().pk}/download/result/").status_code == 404
    assert superuser_client.get(f"{JOBS}999999/download/payload/").status_code == 404


def test_pages_have_nothing_to_edit_or_save(superuser_client: Client, make_job: MakeJob) -> None:
    job = make_job("running")
    page = superuser_client.get(f"{JOBS}{job.pk}/change/").content.decode()
    assert 'name="_save"' not in page
    assert not re.search(r'<(input|select|textarea)[^>]*name="(state|task|queue|generation)', page)


def test_failed_job_page_shows_latest_traceback_above_the_timeline(
    superuser_client: Client, make_job: MakeJob
) -> None:
    payload = {"args": [], "kwargs": {"order": 4711}}
    job = make_job("failed", generation=2, attempts=2, max_attempts=2, worker_ids=["a", "b"], payload=payload)
    for number in (1, 2):
        Failure.objects.create(job=job, generation=number, kind="error", traceback=f"traceback-{number}")
    text = get_page_text(superuser_client.get(f"{JOBS}{job.pk}/change/"))
    parts = [
        "no attempts left",
        "order=4711",
        "traceback-2",
        "Timeline",
        "Generation 1 failed",
        "traceback-1",
        "Priority",
    ]
    assert sorted(parts, key=text.index) == parts
    assert not re.search(r"Unique key|Expires at|Result|Higher priorities|:\d\d\.\d", text)


def test_list_and_detail_pages_show_job_progress(superuser_client: Client, make_job: MakeJob) -> None:
    progress = {"generation": 1, "fraction": 0.4, "note": "rows <read>"}
    job = make_job("running", generation=1, worker_ids=["A"], progress=progress)
    assert 'title="rows &lt;read&gt;">40%</span>' in superuser_client.get(JOBS).content.decode()
    assert "40% rows &lt;read&gt;" in superuser_client.get(f"{JOBS}{job.pk}/change/").content.decode()
    Job.objects.update(generation=2)  # The new attempt has not reported progress yet.
    assert "40%" not in superuser_client.get(f"{JOBS}{job.pk}/change/").content.decode()


def test_detail_page_shows_expiry_time(superuser_client: Client, make_job: MakeJob) -> None:
    job = make_job(expires_at="2096-02-29T12:00Z")
    assert "2096-02-29 12:00:00 UTC" in superuser_client.get(f"{JOBS}{job.pk}/change/").content.decode()


def test_failure_callback_is_shown_by_name(superuser_client: Client, make_job: MakeJob) -> None:
    callback = {"task": "shop.tasks.alert", "queue": "default", "payload": {"args": [""], "kwargs": {}}}
    job = make_job(payload={"args": [1], "kwargs": {}, "on_failure": callback})
    page = superuser_client.get(f"{JOBS}{job.pk}/change/")
    assert page.context["json_sections"]["payload"].text == "1\n# on_failure: shop.tasks.alert"


@pytest.mark.compat
@pytest.mark.parametrize("raises", ["OSError()", "ExceptionGroup('all', [error])"])
@pytest.mark.parametrize(("folder", "line"), [("/srv", 5), ("/env/site-packages", 2)])
def test_error_in_library_is_shown_with_the_tasks_own_line(
    superuser_client: Client, make_job: MakeJob, folder: str, line: int, raises: str
) -> None:
    library = f"def get():\n try: 1 / 0\n except Exception as error: raise {raises}\n"
    library += "".join(f"def get{n}(): get{n - 1 if n else ''}()\n" for n in range(200))
    namespace: dict[str, Any] = {}
    exec(compile(library, "/env/site-packages/requests/api.py", "exec"), namespace)
    source = "def fetch():\n download()\n\ndef download():\n get199()"
    exec(compile(source, f"{folder}/shop/tasks.py", "exec"), namespace)
    with pytest.raises((OSError, ExceptionGroup)) as caught:
        namespace["fetch"]()
    text = format_exception_as_text(caught.value.with_traceback(caught.tb.tb_next))
    job = make_job("failed", generation=1)
    failure = Failure.objects.create(job=job, generation=1, kind="error", traceback=text.traceback)

    expected = f"Raised in {folder}/shop/tasks.py, line {line}"
    assert expected in superuser_client.get(f"{JOBS}{job.pk}/change/").context["last_failure"].detail
    assert expected in get_page_text(superuser_client.get(f"{BASE}failure/{failure.pk}/change/"))
