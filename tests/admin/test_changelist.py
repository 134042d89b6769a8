"""Tests that changelist queries stay bounded for any URL and table size."""

import re
from collections.abc import Callable

import pytest
from django.test import Client

from django_pgqueue.admin.jobs.job_list import JobChangeList
from django_pgqueue.models import Failure, Job, Rejection, Worker
from django_pgqueue.monitoring import counts
from tests.admin.helpers import capture_queries, get_page_text
from tests.admin.paths import JOBS

pytestmark = pytest.mark.compat

BASE = "/admin/django_pgqueue/"
LISTS = ["job", "rejection", "failure", "worker"]
MakeJob = Callable[..., Job]


def create_rows(count: int, make_job: MakeJob) -> None:
    """Make `count` jobs, each with a failure and a rejection, and as many workers."""
    jobs = [make_job("failed", worker_ids=["a"], queue=f"q{number % 3}").pk for number in range(count)]
    defaults = {"generation": 1}
    Failure.objects.bulk_create(
        Failure(job_id=job, kind="error", exception_class="E", message="m", **defaults) for job in jobs
    )
    Rejection.objects.bulk_create(
        Rejection(job_id=job, action="complete", verdict="superseded", **defaults) for job in jobs
    )
    Worker.objects.bulk_create(Worker(id=f"w{job}", host="h", pid=1, concurrency=1) for job in jobs)


@pytest.mark.slow
@pytest.mark.parametrize("name", LISTS)
def test_changelist_query_count_is_constant(name: str, superuser_client: Client, make_job: MakeJob) -> None:
    create_rows(51, make_job)
    few = capture_queries(superuser_client, f"{BASE}{name}/")
    create_rows(60, make_job)
    many = capture_queries(superuser_client, f"{BASE}{name}/")
    assert len(few) == len(many) <= (19 if name == "job" else 8)


@pytest.mark.slow
@pytest.mark.nightly_variants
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
def test_changelist_runs_no_uncapped_count_or_distinct_query(
    url: str, superuser_client: Client, make_job: MakeJob
) -> None:
    create_rows(60, make_job)
    for statement in capture_queries(superuser_client, BASE + url):
        if re.match(r"\s*SELECT\s+(COUNT|DISTINCT)\b", statement, re.IGNORECASE):
            assert "LIMIT 100001" in statement


def test_job_list_does_not_load_large_columns(superuser_client: Client, make_job: MakeJob) -> None:
    make_job(payload={"args": ["large"], "kwargs": {}}, result={"large": True})
    for statement in capture_queries(superuser_client, JOBS):
        # The list reads one header, and compares the result only if a job has that header.
        rest = re.sub(r""""headers" (\?|->) 'external_attempt'( AND \S+"result" =)?""", "", statement)
        assert not re.search(r'"(headers|result|traceback)"|"payload",', rest)
    (job,) = superuser_client.get(JOBS).context["cl"].result_list
    assert job.get_deferred_fields() >= {"headers", "result", "payload"}


@pytest.mark.slow
@pytest.mark.parametrize("order", ["1", "-3.2", "4", "x"])
def test_ordering_by_an_unsortable_column_is_ignored(
    order: str, superuser_client: Client, make_job: MakeJob
) -> None:
    create_rows(5, make_job)
    assert superuser_client.get(f"{JOBS}?o={order}").context["cl"].result_list == list(
        Job.objects.order_by("-pk")
    )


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
@pytest.mark.parametrize("state", ["failed", "unfinished"])
def test_following_pagination_links_lists_every_job(
    superuser_client: Client, insert_jobs: Callable[..., None], state: str
) -> None:
    for each in ("failed", "failed") if state == "failed" else ("ready", "scheduled"):
        insert_jobs(70, each)
    pages = [superuser_client.get(JOBS, {"state": state, "p": page}).context["cl"] for page in (1, 2, 3)]
    assert {cl.paginator.num_pages for cl in pages} == {3}
    assert sorted(job.pk for cl in pages for job in cl.result_list) == sorted(
        Job.objects.values_list("pk", flat=True)
    )


@pytest.mark.parametrize("name", LISTS)
def test_total_is_exact_up_to_the_cap(
    name: str, superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("django_pgqueue.admin.base.ReadOnlyAdmin.list_per_page", 2)
    monkeypatch.setattr(counts, "MAX_COUNT", 6)
    create_rows(6, make_job)
    assert f" 6 {name}s" in get_page_text(superuser_client.get(f"{BASE}{name}/"))
    create_rows(2, make_job)
    text = get_page_text(superuser_client.get(f"{BASE}{name}/"))
    assert f"1 2 3 6+ {name}s" in text
    assert not re.search(rf"\b[67] ({name}s|results|selected)", text)


@pytest.mark.slow
@pytest.mark.parametrize("query", ["before=x", "before=-1", "queue=%00", "state=%00", "p=99", "nothing=1"])
def test_invalid_query_string_falls_back_to_changelist(
    query: str, superuser_client: Client, insert_jobs: Callable[..., None]
) -> None:
    insert_jobs(60)
    assert superuser_client.get(f"{JOBS}?{query}", follow=True).status_code == 200


def test_jobs_that_finish_during_the_count_are_listed_as_they_were_selected(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(51):
        make_job()

    def count_while_workers_run(changelist: JobChangeList) -> counts.CappedCount:
        return counts.CappedCount(Job.objects.update(state="done", finished_at="2026-01-01T00:00Z"))

    monkeypatch.setattr(JobChangeList, "count_matching_rows", count_while_workers_run)
    changelist = superuser_client.get(f"{BASE}job/?state=ready").context["cl"]
    assert changelist.total.value == 51
    assert {job.state for job in changelist.result_list} == {"ready"}


@pytest.mark.parametrize("name", [*LISTS, "schedule", "limitstate", "queue"])
def test_every_list_has_a_plain_title_and_filter_menus(name: str, superuser_client: Client) -> None:
    page = superuser_client.get(f"{BASE}{name}/")
    assert f"<h1>{name.removesuffix('state').title()}s</h1>" in page.text
    assert 'id="changelist-filter"' not in page.text
    assert ('name="pgqueue-filter"' in page.text) is (name not in ("worker", "queue"))


@pytest.mark.parametrize("name", ["job", "failure"])
def test_show_all_is_offered_only_if_the_list_is_filtered(name: str, superuser_client: Client) -> None:
    queries = ["", "q=", "task=", "o=1", "database=default", "q=a", "task=a"]
    pages = {query: superuser_client.get(f"{BASE}{name}/?{query}") for query in queries}
    assert [query for query, page in pages.items() if "Show all" in page.text] == ["q=a", "task=a"]
