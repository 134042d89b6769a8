"""Tests for selecting exactly the right jobs, in the admin and with `pgqueue jobs`."""

import json
from collections.abc import Callable
from datetime import date, timedelta
from decimal import Decimal
from html import unescape
from typing import Any
from uuid import UUID

import pytest
from django.contrib import admin
from django.core.management import CommandError
from django.db import connection
from django.test import Client
from django.test.utils import CaptureQueriesContext

from django_pgqueue import task
from django_pgqueue.admin import JobAdmin, failure_groups
from django_pgqueue.admin.jobs import job_list
from django_pgqueue.models import Answer, Failure, Job, Schedule
from django_pgqueue.redaction import REDACTED
from tests.admin.factories import build_payload
from tests.admin.helpers import get_data_queries, get_form_data, get_page_text
from tests.admin.paths import JOBS
from tests.admin.search import search_jobs
from tests.support.commands import run_jobs_command

pytestmark = pytest.mark.django_db

MakeJob = Callable[..., Job]
ACTIONS = [action.__name__ for action in JobAdmin.actions]


@task
def export(customer_id: Any, note: str = "") -> None: ...


@task
def login(user: str, password: str) -> None: ...


@task
def login_by_keyword(user: str, *, password: str) -> None: ...


def find_in_both(client: Client, *terms: str) -> list[int]:
    """Return the IDs that the admin finds, after checking that the command finds the same."""
    ids = search_jobs(client, " ".join(terms))
    output, _ = run_jobs_command("list", "--json", *(f"--where={term}" for term in terms))
    assert [job["id"] for job in json.loads(output)] == ids
    return ids


def select_all(client: Client, query: str, action: str = "cancel_jobs", **data: str) -> Any:
    fields = {"action": action, "index": 0, "select_across": "1", "_selected_action": 1, **data}
    return client.post(JOBS + query, fields, follow=True)


@pytest.mark.slow
def test_value_must_match_exactly(superuser_client: Client, make_job: MakeJob) -> None:
    values = [4, "4", 42, 4.5, 1, True, None, "Ada L", "ada", "a=b", UUID(int=10), Decimal("19.90"), [4]]
    values += [date(2031, 5, 4), "", "Zoë", "https://a/?b=c"]
    ids = [make_job(task=export.module_path, payload=build_payload(value)).pk for value in values]
    expected = {
        "4": [1, 0],
        '"4"': [1],
        "4.50": [3],
        "1": [4],
        "true": [5],
        "True": [5],
        "null": [6],
        "None": [6],
        '"Ada L"': [7],
        "Ada": [],
        "a=b": [9],
        str(UUID(int=10)): [10],
        "19.90": [11],
        "[4]": [12],
        "2031-05-04": [13],
        "2031": [],
        '""': [14],
        "Zoë": [15],
        "https://a/?b=c": [16],
    }
    for text, places in expected.items():
        assert find_in_both(superuser_client, f"customer_id={text}") == [ids[i] for i in places], text
    assert search_jobs(superuser_client, "https://a/?b=") == [ids[16]]
    for term in ("customer_id = 4", "customer_id =4", "customer_id= 4"):
        assert find_in_both(superuser_client, term) == [ids[1], ids[0]], term
    assert search_jobs(superuser_client, "customer_id=4, export") == [ids[1], ids[0]]


@pytest.mark.slow
def test_filter_matches_only_an_argument_or_header_of_that_name(
    superuser_client: Client, make_job: MakeJob
) -> None:
    keyword = make_job(payload=build_payload(customer_id=4, note="x"))
    header = make_job(headers={"customer_id": 4})
    make_job(payload=build_payload(other_customer_id=4, customer_id=42, nested={"customer_id": 4}))
    failed = make_job("failed", unique_key="customer_id=4")
    Failure.objects.create(job=failed, generation=1, kind="error", message="No customer_id=4")
    assert search_jobs(superuser_client, '"customer_id=4"') == [failed.pk, keyword.pk]
    Job.objects.filter(pk=failed.pk).update(unique_key="customer_id=42")
    make_job(headers={"external_id": "customer_id=42"})
    assert find_in_both(superuser_client, "customer_id=4") == [header.pk, keyword.pk]
    assert find_in_both(superuser_client, "customer_id=4", "note=x") == [keyword.pk]
    assert find_in_both(superuser_client, "Customer_ID=4") == []


def test_key_in_the_form_of_a_filter_is_found_beside_the_arguments(
    superuser_client: Client, make_job: MakeJob
) -> None:
    jobs = [make_job(payload=build_payload(order=12))]
    note = "Or the job has the key or external ID “order=12”"
    assert note not in superuser_client.get(JOBS, {"q": "order=12"}).context["cl"].describe_filters()
    jobs += [make_job(state, unique_key="order=12") for state in ("done", "ready")]
    jobs += [make_job(headers={"external_id": "order=12"}), waiting := make_job("scheduled")]
    Answer.objects.create(key="order=12", job=waiting)
    make_job(unique_key="order=123")
    assert search_jobs(superuser_client, "order=12") == [job.pk for job in reversed(jobs)]
    assert note in superuser_client.get(JOBS, {"q": "order=12"}).context["cl"].describe_filters()
    assert search_jobs(superuser_client, "order=12 other=1") == []


def test_positional_secret_is_redacted_everywhere(superuser_client: Client, make_job: MakeJob) -> None:
    call = build_payload("ada", "hunter2")
    stored = {**call, "on_failure": {"task": login.module_path, "payload": call}}
    job = make_job(task=login.module_path, payload=stored)
    schedule = Schedule.objects.create(name="s", task=login.module_path, rule="0 3 * * *", arguments=call)
    urls = (JOBS, f"{JOBS}{job.pk}/change/", f"{JOBS}{job.pk}/download/payload/")
    texts = [superuser_client.get(url).content.decode() for url in urls]
    assert f'user="ada", password="{REDACTED}"' in unescape(texts[0])
    texts += [select_all(superuser_client, "").content.decode(), run_jobs_command("list", "--payload")[0]]
    texts.append(_get_schedule_arguments(schedule))
    assert all(REDACTED in text and "hunter2" not in text for text in texts)


def _get_schedule_arguments(schedule: Schedule) -> str:
    schedule_admin: Any = admin.site.get_model_admin(Schedule)
    return str(schedule_admin.redacted_arguments(schedule))


@pytest.mark.slow
def test_no_filter_matches_a_redacted_value(superuser_client: Client, make_job: MakeJob) -> None:
    url = "https://a/?token=hunter2"
    headers = {"token": "hunter2", "external_id": url}
    job = make_job(task=login.module_path, payload=build_payload(url, "hunter2"), headers=headers)
    make_job(payload={**build_payload("hunter2", body="hunter2"), "sensitive": [0, "body"]})
    for secret in ("hunter2", REDACTED):
        guess = url.replace("hunter2", secret)
        for term in (
            *(f"{name}={secret}" for name in ("password", "token", "body")),
            f"user={guess}",
            f"external_id={guess}",
        ):
            assert search_jobs(superuser_client, term) == []
            text = get_page_text(superuser_client.get(JOBS, {"q": term}))
            assert "left out" not in text
            if term == "body=hunter2":  # Only the job says that this argument is sensitive.
                assert find_in_both(superuser_client, term) == []
                continue
            assert "Redacted values cannot be searched" in text
            with pytest.raises(CommandError, match="its value is redacted"):
                run_jobs_command("delete", "--where", term)
        assert search_jobs(superuser_client, secret) == search_jobs(superuser_client, guess) == []
    with pytest.raises(CommandError, match="No job"):
        run_jobs_command("explain", url)
    assert "hunter2" not in run_jobs_command("explain", str(job.pk))[0]


def test_no_filter_matches_a_value_that_the_project_redacts(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    def redact(self: Any, value: Any) -> Any:
        named = value.get("kwargs", value)
        named.update({name: "xxx" for name in ("note", "external_id") if name in named})
        return value

    monkeypatch.setattr(JobAdmin, "redact", redact)
    call = build_payload(4, "flu") | {"on_failure": {"payload": build_payload(note="flu")}}
    job = make_job(task=export.module_path, payload=call, headers={"external_id": "flu"})
    assert "flu" not in superuser_client.get(f"{JOBS}{job.pk}/download/payload/").text
    for term in ("flu", "note=flu", "note=xxx", "external_id=flu", "external_id=xxx"):
        assert search_jobs(superuser_client, term) == []
    assert "flu" not in get_page_text(select_all(superuser_client, ""))


def test_operator_is_warned_about_arguments_without_names(
    superuser_client: Client, make_job: MakeJob
) -> None:
    make_job(task="gone.tasks.export", payload=build_payload(4))
    make_job(task="gone.tasks.export", payload=build_payload(42))
    make_job(task=export.module_path, payload=build_payload(4))
    for page in (
        superuser_client.get(f"{JOBS}?q=customer_id=4"),
        select_all(superuser_client, "?q=customer_id=4"),
    ):
        assert "2 jobs are left out" in get_page_text(page)  # Both values are hidden.
    assert "Left out 2 jobs of gone.tasks.export" in run_jobs_command("cancel", "--where", "customer_id=4")[1]
    assert Job.objects.get(state="cancelled").task == export.module_path


def test_command_applies_its_limit_to_the_matching_jobs(make_job: MakeJob) -> None:
    ids = [
        make_job(task=export.module_path, payload=build_payload(number)).pk for number in (42, 4, 4, 4, 45)
    ]
    assert (
        "Would apply cancel to 3 jobs"
        in run_jobs_command("cancel", "--where", "customer_id=4", "--dry-run")[0]
    )
    run_jobs_command("cancel", "--where", "customer_id=4", "--limit", "2")
    assert sorted(Job.objects.filter(state="cancelled").values_list("pk", flat=True)) == ids[1:3]


STATE_BY_ACTION = {"retry_jobs": "failed", "run_jobs_now": "scheduled"}


@pytest.mark.parametrize("action", ACTIONS)
def test_confirmation_shows_filter_counts_and_samples(
    superuser_client: Client, make_job: MakeJob, action: str
) -> None:
    state = STATE_BY_ACTION.get(action, "ready")
    for number in (4, 4, 4, 4, 4, 4, 42):
        make_job(state, task=export.module_path, payload=build_payload(number))
    make_job(state, payload=build_payload(customer_id=4))
    with CaptureQueriesContext(connection) as queries:
        text = get_page_text(select_all(superuser_client, f"?state={state}&q=customer_id=4", action))
    assert f"The argument or header customer_id is exactly 4 State: {state}" in text
    assert f"{export.module_path} 6 shop.tasks.send_receipt 1" in text
    assert text.count("customer_id=4") == 5
    assert len(get_data_queries(queries)) <= 25


def test_failure_group_confirmation_says_if_it_covers_part_of_the_period(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(3):
        job = make_job("failed", task=export.module_path, payload=build_payload(4))
        Failure.objects.create(job=job, task=job.task, generation=1, kind="error", exception_class="E")
    url = f"/admin/django_pgqueue/failure/groups/retry/?task={job.task}&exception_class=E&kind=error"
    text = get_page_text(superuser_client.post(url))
    assert "Period: 1 hour" in text and f"{job.task} 3" in text and "customer_id=4" in text
    assert "whole period" not in text
    monkeypatch.setattr(failure_groups, "MAX_GROUPED_FAILURES", 2)
    assert "whole period" in get_page_text(superuser_client.post(url))


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("query", "limit"),
    [
        ("?q=customer_id=4", (JobAdmin, "search_time_limit", timedelta(0))),
        ("?q=customer_id=4", (job_list, "MAX_SEARCH_MATCHES", 2)),
        ("?q=evt-1", (job_list, "MAX_SEARCH_MATCHES", 2)),
        ("?q=customer_id=4&before={newest}", None),
        ("?state=ready&task=shop.tasks.send_receipt", (job_list, "MAX_SEARCH_MATCHES", 2)),
    ],
)
def test_select_all_is_refused_if_the_list_is_incomplete(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch, query: str, limit: Any
) -> None:
    jobs = [
        make_job(payload=build_payload(customer_id=4), headers={"external_id": "evt-1"}) for _ in range(5)
    ]
    query = query.format(newest=jobs[-1].pk)
    monkeypatch.setattr("django_pgqueue.monitoring.counts.MAX_COUNT", 2)
    if limit:
        monkeypatch.setattr(*limit)
    for action in ("cancel_jobs", "delete_selected"):
        for data in ({}, {"post": "yes"}, {"post": "yes", "select_across": "on", "confirmed_jobs": "forged"}):
            assert "No jobs were changed" in get_page_text(
                select_all(superuser_client, query, action, **data)
            )
    assert Job.objects.filter(state="ready").count() == 5


@pytest.mark.slow
@pytest.mark.parametrize(
    "query", ["?queue=default", "?state=blocked&limit_key=flood", "?queue=default&before=999999999"]
)
def test_select_all_finds_the_matching_jobs_beyond_the_rows_that_a_list_reads(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch, query: str
) -> None:
    flood = [make_job("blocked", limit_key="flood", finished_at=None).pk for _ in range(5)]
    make_job("blocked", limit_key="other", queue="other", finished_at=None)
    monkeypatch.setattr("django_pgqueue.monitoring.counts.MAX_COUNT", 2)
    superuser_client.post(JOBS + query, get_form_data(select_all(superuser_client, query)))
    assert sorted(Job.objects.filter(state="cancelled").values_list("pk", flat=True)) == flood


@pytest.mark.slow
@pytest.mark.parametrize("action", ACTIONS)
def test_confirmation_of_ticked_rows_says_that_the_search_is_incomplete(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch, action: str
) -> None:
    ids: Any = [
        make_job(STATE_BY_ACTION.get(action, "ready"), payload=build_payload(customer_id=4)).pk
        for _ in range(3)
    ]
    monkeypatch.setattr(JobAdmin, "search_time_limit", timedelta(0))
    page = select_all(
        superuser_client, "?q=customer_id=4", action, select_across="0", _selected_action=ids[1:]
    )
    assert "Sample jobs" in get_page_text(page) and "The search is incomplete" in get_page_text(page)


def test_confirmation_and_custom_actions_include_the_jobs_that_the_list_did_not_show(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    for key in ("flood", "flood", "flood", "other"):
        make_job("blocked", limit_key=key, finished_at=None)
    monkeypatch.setattr("django_pgqueue.monitoring.counts.MAX_COUNT", 2)
    text = get_page_text(select_all(superuser_client, "?state=blocked"))
    assert "Cancel 4 jobs?" in text and "Jobs by limit Limit Jobs flood 3 other 1" in text
    counts = []

    def count(model_admin: Any, request: Any, queryset: Any) -> None:
        counts.append(queryset.count())

    monkeypatch.setattr(JobAdmin, "actions", [count])
    select_all(superuser_client, "?state=blocked", "count")
    assert counts == [4]


@pytest.mark.slow
@pytest.mark.parametrize("path", [login.module_path, login_by_keyword.module_path])
def test_positional_secret_stays_hidden_after_the_signature_has_changed(
    superuser_client: Client, make_job: MakeJob, settings: Any, path: str
) -> None:
    backend = settings.TASKS["default"]
    settings.TASKS = {"default": {**backend, "OPTIONS": {**backend["OPTIONS"], "TASK_MODULES": [__name__]}}}
    job = make_job(task=path, payload=build_payload("ada", "hunter2", removed=1))
    texts = [superuser_client.get(JOBS + page).content.decode() for page in ("", f"{job.pk}/change/")]
    assert all(REDACTED in text and "hunter2" not in text for text in texts)
    assert search_jobs(superuser_client, "hunter2") == []
    for guess in ("ada", "hunter2", "wrong"):
        assert "1 job is left out" in get_page_text(superuser_client.get(JOBS, {"q": f"user={guess}"}))


def test_every_view_that_changes_a_job_requires_permission_to_view_jobs(
    make_staff_client: Callable[..., Client], make_job: MakeJob
) -> None:
    names = ("retry", "cancel", "run_now", "move", "delete")
    client, job = make_staff_client(*(f"{name}_job" for name in names)), make_job()
    for name in (*names, "history", "change", "download/payload"):
        assert client.post(f"{JOBS}{job.pk}/{name}/", {"post": "yes"}).status_code == 403, name
    assert client.get(f"{JOBS}{job.pk}/delete/").status_code == 403
    assert {select_all(client, "", action, post="yes").status_code for action in ACTIONS} == {403}
    assert Job.objects.get().state == "ready"


@pytest.mark.nightly
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("state", "finished"),
    [
        ("blocked", 0),
        ("ready", 2_000_000),
    ],
)
def test_one_customers_flood_is_cancelled_exactly(
    superuser_client: Client, monkeypatch: pytest.MonkeyPatch, state: str, finished: int
) -> None:
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO django_pgqueue_job (task, queue, state, finished_at)"
            " SELECT 'shop.tasks.other', 'default', 'done', now() FROM generate_series(1, %s)",
            [finished],
        )
        cursor.execute(
            """
            INSERT INTO django_pgqueue_job (task, queue, state, limit_key, payload)
            SELECT %s, 'default', %s, 'exports', CASE WHEN mod(i, 2) = 0
                THEN jsonb_build_object('args', jsonb_build_array(customer), 'kwargs', '{}'::jsonb)
                ELSE jsonb_build_object('args', '[]'::jsonb, 'kwargs', jsonb_build_object('customer_id', customer)) END
            FROM generate_series(1, 60000) AS i,
                 LATERAL (SELECT (ARRAY[4, 42, 45, 400, 14])[mod(i, 5) + 1]) AS c (customer)
            """,
            [export.module_path, state],
        )
        cursor.execute("ANALYZE django_pgqueue_job")
    # Whether these searches finish within the default limits depends on the machine's speed.
    monkeypatch.setattr(JobAdmin, "search_time_limit", timedelta(minutes=1))
    monkeypatch.setattr("django_pgqueue.admin.timeouts.STATEMENT_TIMEOUT", timedelta(minutes=5))
    if finished:
        assert "Cancel 12,000 jobs?" in get_page_text(
            select_all(superuser_client, f"?task={export.module_path}&q=customer_id=4")
        )
    query = f"?state={state}&q=customer_id=4"
    confirmation = select_all(superuser_client, query)
    assert "Cancel 12,000 jobs?" in get_page_text(confirmation)
    superuser_client.post(JOBS + query, get_form_data(confirmation))
    cancelled = list(Job.objects.filter(state="cancelled").values_list("payload", flat=True))
    assert [(call["args"] or [call["kwargs"]["customer_id"]])[0] for call in cancelled] == [4] * 12_000
