"""Tests that changelist queries stay bounded for any URL and table size."""

import re
from collections.abc import Callable

import pytest
from django.test import Client

from django_pgqueue.admin import changelist
from django_pgqueue.models import Event, Failure, Job, Rejection, Worker
from tests.admin.helpers import capture_queries, get_page_text

pytestmark = pytest.mark.compat

BASE = "/admin/django_pgqueue/"
JOBS = f"{BASE}job/"
LISTS = ["job", "rejection", "event", "failure", "worker"]
MakeJob = Callable[..., Job]


def create_rows(count: int, make_job: MakeJob) -> None:
    """Make `count` jobs, each with a failure, a rejection and an event, and as many workers."""
    jobs = [make_job("failed", worker_ids=["a"], queue=f"q{number % 3}").pk for number in range(count)]
    defaults = {"generation": 1}
    Failure.objects.bulk_create(
        Failure(job_id=job, kind="error", exception_class="E", message="m", **defaults) for job in jobs
    )
    Rejection.objects.bulk_create(
        Rejection(job_id=job, action="complete", verdict="superseded", **defaults) for job in jobs
    )
    Event.objects.bulk_create(Event(job_id=job, kind="released", **defaults) for job in jobs)
    Worker.objects.bulk_create(Worker(id=f"w{job}", host="h", pid=1, concurrency=1) for job in jobs)


@pytest.mark.slow
@pytest.mark.parametrize("name", LISTS)
def test_changelist_query_count_is_constant(name: str, superuser_client: Client, make_job: MakeJob) -> None:
    create_rows(5, make_job)
    few = capture_queries(superuser_client, f"{BASE}{name}/")
    create_rows(60, make_job)
    many = capture_queries(superuser_client, f"{BASE}{name}/")
    assert len(few) == len(many) <= 8


@pytest.mark.slow
@pytest.mark.parametrize(
    "url",
    [
        *(f"{name}/" for name in LISTS),
        "job/?state=failed&queue=q1",
        "job/?q=tasks",
        "job/?p=2",
        "job/?_facets=1",
    ],
)
def test_changelist_runs_no_count_or_distinct_query(
    url: str, superuser_client: Client, make_job: MakeJob
) -> None:
    create_rows(60, make_job)
    for statement in capture_queries(superuser_client, BASE + url):
        assert not re.match(r"\s*SELECT\s+(COUNT|DISTINCT)\b", statement, re.IGNORECASE), statement


def test_job_list_does_not_load_large_columns(superuser_client: Client, make_job: MakeJob) -> None:
    make_job(payload={"args": ["large"], "kwargs": {}}, result={"large": True})
    for statement in capture_queries(superuser_client, JOBS):
        # The list reads one header, and compares the result only if a job has that header.
        rest = re.sub(r""""headers" (\?|->) 'external_attempt'( AND \S+"result" =)?""", "", statement)
        assert not re.search(r'"(headers|result|traceback)"|"payload",', rest)
    (job,) = superuser_client.get(JOBS).context["cl"].result_list
    assert job.get_deferred_fields() >= {"headers", "result", "payload"}


@pytest.mark.slow
@pytest.mark.parametrize("order", ["1", "-3.2", "5", "x"])
def test_ordering_parameter_is_ignored(order: str, superuser_client: Client, make_job: MakeJob) -> None:
    create_rows(5, make_job)
    statements = capture_queries(superuser_client, f"{JOBS}?o={order}")
    ordered = [re.findall(r'ORDER BY "django_pgqueue_job"\.(\S+ \w+)', statement) for statement in statements]
    assert {item for items in ordered for item in items} == {'"id" DESC'}


@pytest.mark.slow
def test_search_matches_exact_id_or_partial_task_name(superuser_client: Client, make_job: MakeJob) -> None:
    job = make_job(task="shop.tasks.mail")
    other = make_job(task="shop.tasks.print")

    def search(term: str) -> list[int]:
        return [row.pk for row in superuser_client.get(JOBS, {"q": term}).context["cl"].result_list]

    assert search(f" {job.pk} ") == [job.pk]
    assert search("TASKS.pri") == [other.pk]
    assert search("shop") == [other.pk, job.pk]
    for term in ("9" * 30, "9" * 5000, "²", "%", "1_0", "'"):
        assert search(term) == []


@pytest.mark.slow
def test_following_pagination_links_lists_every_job(
    superuser_client: Client, insert_jobs: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changelist, "MAX_LISTED_ROWS", 60)
    insert_jobs(150)
    listed_ids: list[int] = []
    url: str | None = "?state=failed"
    while url:
        for page in ("", "&p=2"):
            cl = superuser_client.get(JOBS + url + page).context["cl"]
            if page and not cl.multi_page:
                continue
            listed_ids += [job.pk for job in cl.result_list]
        url = cl.older_rows_url
    assert listed_ids == sorted(Job.objects.values_list("pk", flat=True), reverse=True)


def test_truncated_changelist_shows_notice_above_rows(
    superuser_client: Client, insert_jobs: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changelist, "MAX_LISTED_ROWS", 60)
    insert_jobs(61)
    page = superuser_client.get(f"{JOBS}?state=failed")
    text, markup = get_page_text(page), page.content.decode()
    assert "60+ jobs: only the newest 60 are listed." in text
    assert markup.index("60+ jobs: only the newest 60") < markup.index('id="result_list"')
    assert text.count("60+ jobs") == 2  # The count is repeated in the paginator.
    assert "60 results" not in text
    Job.objects.order_by("pk")[0].delete()
    text = get_page_text(superuser_client.get(f"{JOBS}?state=failed"))
    assert "60 jobs" in text and "60+" not in text and "Older rows" not in text


def test_unindexed_filter_scans_bounded_number_of_rows(
    superuser_client: Client,
    make_job: MakeJob,
    insert_jobs: Callable[..., None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(changelist, "MAX_SCANNED_ROWS", 20)
    old = make_job("failed", task="old.task")
    waiting = make_job("ready", task="old.task")
    insert_jobs(50, "done")
    first = superuser_client.get(f"{JOBS}?state=failed")
    assert "20 rows were searched." in get_page_text(first)
    url, empty_pages = first.context["cl"].older_rows_url, 0
    while not (listed := superuser_client.get(JOBS + url).context["cl"]).result_list:
        url, empty_pages = listed.older_rows_url, empty_pages + 1
    assert [job.pk for job in listed.result_list] == [old.pk]
    assert empty_pages == 1
    # The scan limit does not apply to indexed filters.
    assert [job.pk for job in superuser_client.get(f"{JOBS}?state=ready").context["cl"].result_list] == [
        waiting.pk
    ]
    assert [job.pk for job in superuser_client.get(f"{JOBS}?q=%23{old.pk}").context["cl"].result_list] == [
        old.pk
    ]


@pytest.mark.slow
@pytest.mark.parametrize("query", ["before=x", "before=-1", "queue=%00", "state=%00", "p=99", "nothing=1"])
def test_invalid_query_string_falls_back_to_changelist(
    query: str, superuser_client: Client, insert_jobs: Callable[..., None]
) -> None:
    insert_jobs(60)
    assert superuser_client.get(f"{JOBS}?{query}", follow=True).status_code == 200
