"""Tests for the job list's arguments, errors, state tabs and search."""

from collections.abc import Callable
from datetime import date, timedelta
from decimal import Decimal
from uuid import UUID

import pytest
from django.db import connection
from django.db.models import BooleanField, Q
from django.db.models.expressions import RawSQL
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from django_pgqueue.admin import JobAdmin
from django_pgqueue.admin.jobs import search
from django_pgqueue.models import Failure, Job
from django_pgqueue.monitoring import arguments, counts
from django_pgqueue.redaction import REDACTED, redact_secrets
from django_pgqueue.serialization import to_tagged_json
from tests.admin.factories import build_payload
from tests.admin.helpers import capture_queries, get_form_data, get_page_text, get_row_cells
from tests.admin.paths import JOBS
from tests.admin.search import search_jobs
from tests.support.known_tasks import define_task

MakeJob = Callable[..., Job]


def get_tab_counts(client: Client, **filters: str) -> dict[str, str]:
    """Return the counts on the state tabs, omitting those that are zero."""
    tabs = client.get(JOBS, filters).context["cl"].get_state_tabs()
    return {tab.label: tab.count for tab in tabs if tab.count not in ("", "0")}


def test_list_shows_shortened_and_redacted_arguments(superuser_client: Client, make_job: MakeJob) -> None:
    job = make_job(payload=build_payload(42, "x" * 500, to=[None], token="hunter2"))
    cell = get_row_cells(superuser_client.get(JOBS), job)["task_summary"].replace("&quot;", '"')
    assert cell.endswith(f'42, "{"x" * 59}…, to=[None], token="{REDACTED}"')


def test_search_finds_arguments_that_are_too_large_to_display(
    superuser_client: Client, make_job: MakeJob
) -> None:
    make_job(payload=build_payload("x" * 100_000, "ada@example.com"))
    page = superuser_client.get(JOBS, {"q": "ada@example.com"})
    assert [job.payload_text for job in page.context["cl"].result_list] == [None]
    assert "too large to list" in get_page_text(page)


def test_uuid_decimal_and_date_are_shown_without_type_tags(
    superuser_client: Client, make_job: MakeJob
) -> None:
    values = [UUID(int=7), Decimal("19.90"), date(2031, 5, 4)]
    job = make_job("done", payload=build_payload(*values), result=to_tagged_json(values))
    for url in (f"{JOBS}?q={values[0]}", f"{JOBS}{job.pk}/change/"):
        text = get_page_text(superuser_client.get(url))
        assert all(str(value) in text for value in values)
        assert "pgqueue_type" not in text


def test_error_messages_require_permission_to_view_failures(
    make_staff_client: Callable[..., Client], make_job: MakeJob
) -> None:
    job, _other = make_job("failed"), make_job("failed")
    for message in ("code 987654321", "mailbox full"):
        Failure.objects.create(
            job=job, generation=1, kind="error", exception_class="a.Bounce", message=message
        )
    allowed, denied = make_staff_client("view_job", "view_failure"), make_staff_client("view_job")
    assert get_row_cells(allowed.get(JOBS), job)["task_summary"].endswith(" Bounce: mailbox full")
    assert "mailbox" not in denied.get(JOBS).content.decode()
    for term in ("bounce: Mailbox", "987654321"):
        assert (search_jobs(allowed, term), search_jobs(denied, term)) == ([job.pk], [])


@pytest.mark.slow
def test_search_finds_nested_and_escaped_arguments(superuser_client: Client, make_job: MakeJob) -> None:
    job = make_job("failed", payload=build_payload({"to": ["Ada@example.com"]}, 'C:\\new "Ärger"', order=5))
    make_job(payload=build_payload("bob@example.com"))
    for term in ("ada@EXAMPLE.com", 'c:\\new "ärger', "order=5"):
        assert search_jobs(superuser_client, term) == [job.pk]
    assert search_jobs(superuser_client, "example.com", state="failed") == [job.pk]
    assert search_jobs(superuser_client, "kwargs") == []


def test_search_matches_every_word_and_quoted_phrase(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    define_task(monkeypatch, "shop.send_invoice")
    define_task(monkeypatch, "shop.send_reminder")
    job = make_job("failed", task="shop.send_invoice", payload=build_payload(42, "Ada Lovelace"))
    other = make_job(task="shop.send_reminder", payload=build_payload(421, "Lovelace, Ada"))
    Failure.objects.create(job=job, generation=1, kind="error", message="The mailbox is full")
    for term in ("send_invoice ada", "ada 42", "lovelace full mailbox", '"ada lovelace"', "'is full' ada"):
        assert search_jobs(superuser_client, term) == [job.pk]
    assert search_jobs(superuser_client, "ada lovelace") == [other.pk, job.pk]
    for term in ("send_reminder mailbox", '"full mailbox"', '""'):
        assert search_jobs(superuser_client, term) == []


def test_searching_for_a_number_finds_exact_job_id_or_argument(
    superuser_client: Client, make_job: MakeJob
) -> None:
    job = make_job()
    with_argument = make_job(payload=build_payload(order=job.pk))
    make_job(payload=build_payload(order=job.pk * 10))
    assert search_jobs(superuser_client, str(job.pk)) == [job.pk, with_argument.pk]
    assert search_jobs(superuser_client, f"#{job.pk}") == [job.pk]


def test_search_does_not_reveal_redacted_values(
    make_staff_client: Callable[..., Client], make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = make_staff_client("view_job")
    job = make_job(
        payload=build_payload("flu", url="redis://:hunter2@host", options={"password": ["hunter2"]})
    )
    assert search_jobs(client, "hunter") == []
    # Identical queries for a right and a wrong guess rule out a difference in timing.
    right, wrong = (
        [sql.replace(guess, "") for sql in capture_queries(client, f"{JOBS}?q={guess}") if "payload" in sql]
        for guess in ("hunter", "wrong")
    )
    assert right
    assert right == wrong and "LIKE" not in "".join(right)
    assert search_jobs(client, "flu") == [job.pk]
    monkeypatch.setattr(JobAdmin, "redact", lambda self, value: {**value, "args": []})
    assert search_jobs(client, "flu") == []


def test_select_all_applies_only_to_search_results(
    superuser_client: Client, make_job: MakeJob, run_action: Callable[..., list[str]]
) -> None:
    job = make_job(payload=build_payload("ada"))
    make_job(payload=build_payload(password="ada"))
    run_action(superuser_client, "cancel_jobs", job, across=True, query="?q=ada", post="yes")
    assert Job.objects.get(state="cancelled") == job


def test_search_finds_all_matches_when_split_across_several_queries(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(search, "MAX_ROWS_PER_STATEMENT", 3)
    monkeypatch.setattr(arguments, "BATCH_SIZE", 2)
    ids = [make_job("failed", payload=build_payload("ada")).pk for _ in range(8)]
    assert search_jobs(superuser_client, "ada", state="failed") == ids[::-1]


def test_timed_out_search_offers_a_link_to_continue(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = make_job(payload=build_payload("ada")), make_job(payload=build_payload("ada"))
    with monkeypatch.context() as patch:
        patch.setattr(search, "monotonic", iter([0, 3600]).__next__)
        page = superuser_client.get(JOBS, {"q": "ada"})
    assert page.context["cl"].result_list == [new]
    assert "The search is incomplete" in get_page_text(page)
    assert "1+ jobs" in get_page_text(page)
    page = superuser_client.get(JOBS + page.context["cl"].older_rows_url)
    assert page.context["cl"].result_list == [old]
    assert 'name="before"' not in page.content.decode()  # The next search starts at the newest job.
    assert "The search is incomplete" not in get_page_text(page)


def test_statement_timeout_ends_search_without_breaking_transaction(make_job: MakeJob) -> None:
    make_job()
    slow_jobs = Job.objects.filter(RawSQL("pg_sleep(30) IS NULL", [], output_field=BooleanField()))
    job_search = search.JobSearch(slow_jobs, "ada", redact=redact_secrets, visible_failures=Q())
    assert not job_search.run(
        before_id=None, time_limit=timedelta(milliseconds=20), max_matches=1
    ).is_complete
    assert Job.objects.count() == 1


@pytest.mark.slow
def test_capped_job_counts_are_shown_with_a_plus_sign(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_job("running", queue="mail")
    for state in ("failed", "ready", "ready", "ready", "ready", "done"):
        make_job(state)
    others = {"running": "1", "failed": "1", "done": "1"}
    assert get_tab_counts(superuser_client) == {**others, "ready": "4", "unfinished": "5", "All": "7"}
    for filters in ({"queue": "mail", "state": "done"}, {"worker": "box-1:1:a"}):
        assert get_tab_counts(superuser_client, **filters) == {"running": "1", "unfinished": "1", "All": "1"}
    assert get_tab_counts(superuser_client, q="ada") == {}
    monkeypatch.setattr(counts, "MAX_COUNT", 4)
    assert get_tab_counts(superuser_client) == {**others, "ready": "4", "unfinished": "4+", "All": "4+"}


def test_jobs_are_sorted_by_the_duration_that_is_shown(superuser_client: Client, make_job: MakeJob) -> None:
    done, running, failed, cancelled = (
        make_job(state, last_attempted_at=timezone.now() - timedelta(hours=hours)).pk
        for state, hours in (("done", 2), ("running", 3), ("failed", 1), ("cancelled", 9))
    )
    for term in ("", "shop"):
        assert search_jobs(superuser_client, term, o="6") == [running, done, failed, cancelled]


@pytest.mark.parametrize("select_across", ["0", "1"])
def test_action_applies_to_confirmed_search_results_without_searching_again(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch, select_across: str
) -> None:
    ids = [make_job(payload=build_payload("ada")).pk for _ in range(2)]
    selection = {"action": "cancel_jobs", "index": 0, "_selected_action": ids, "select_across": select_across}
    confirmation = superuser_client.post(f"{JOBS}?q=ada", selection)
    assert "Cancel 2 jobs?" in get_page_text(confirmation)
    make_job(payload=build_payload("ada"))
    monkeypatch.delattr(search.JobSearch, "run")
    superuser_client.post(f"{JOBS}?q=ada", get_form_data(confirmation))
    assert sorted(Job.objects.filter(state="cancelled").values_list("pk", flat=True)) == ids


def test_blocked_row_says_what_it_awaits_without_a_query(superuser_client: Client, make_job: MakeJob) -> None:
    make_job()
    superuser_client.get(JOBS)
    with CaptureQueriesContext(connection) as queries:
        assert "Waiting for" not in get_page_text(superuser_client.get(JOBS))
    count = len(queries)
    make_job("blocked", limit_key="<b>api")
    make_job("blocked", limit_key="later", awaits_prerequisites=True)
    with CaptureQueriesContext(connection) as queries:
        text = get_page_text(superuser_client.get(JOBS))
    assert "Waiting for the limit &lt;b&gt;api" in text and "Waiting for earlier steps" in text
    assert text.count("Waiting for") == 2
    assert len(queries) == count
