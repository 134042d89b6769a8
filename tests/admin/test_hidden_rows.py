"""Tests that no page shows or changes the rows that a project's `get_queryset()` hides."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.contrib import admin
from django.db.models import Model, Q
from django.test import Client
from django.utils import timezone

from django_pgqueue import chain, operations, task
from django_pgqueue.admin import FailureAdmin, JobAdmin
from django_pgqueue.models import Failure, Job, LimitState, Queue, Rejection, Schedule, Worker
from django_pgqueue.testing import run_jobs
from tests.admin.factories import create_failure
from tests.admin.helpers import get_page_html, get_page_text
from tests.admin.paths import FAILURES, GROUPS, JOBS, QUEUES
from tests.admin.search import search_jobs
from tests.databases.shards import ALIASES, ROUTERS, build_tasks_setting
from tests.monitoring.overview import stage_unused_rate
from tests.support.task_stats import record_attempts

APP = "/admin/django_pgqueue/"
TASKS = f"{APP}taskstats/"
SECRET_TASK = "hr.tasks.secret_bonus"
RETRY_GROUP = f"{GROUPS}retry/?task=shop.tasks.send_receipt&exception_class=E&kind=error"
MakeJob = Callable[..., Job]
Hide = Callable[[type[Model], Q], None]


@task(max_attempts=1)
def prepare(ok: bool = True) -> None:
    assert ok


@task
def secret_step() -> None: ...


@pytest.fixture
def hide(monkeypatch: pytest.MonkeyPatch) -> Hide:
    """Return a function that makes a model's admin exclude the rows that match a condition."""

    def override(model: type[Model], condition: Q) -> None:
        admin_class = type(admin.site.get_model_admin(model))
        get_queryset = admin_class.get_queryset
        monkeypatch.setattr(admin_class, "get_queryset", lambda *args: get_queryset(*args).exclude(condition))

    return override


def read_pages(client: Client, *urls: str) -> str:
    return "".join(get_page_html(client.get(url, follow=True)) for url in urls)


def test_no_page_names_the_jobs_of_a_hidden_queue(
    superuser_client: Client, make_job: MakeJob, hide: Hide
) -> None:
    fields, long_ago = {"task": SECRET_TASK, "queue": "secret-payroll"}, timezone.now() - timedelta(days=1)
    hidden = make_job("failed", **fields)
    for _ in range(10):
        create_failure(hidden, "SecretError", message="secret salary")
    make_job("ready", run_after=long_ago, enqueued_at=long_ago, **fields)
    make_job("running", last_attempted_at=long_ago, **fields)
    record_attempts(SECRET_TASK, [1], seconds=1, queue="secret-payroll")
    shown = make_job("failed", headers={"parent_job": hidden.pk})
    make_job(headers={"parent_job": shown.pk}, **fields)
    create_failure(shown, "PublicError", message="card declined")
    page = f"{JOBS}{shown.pk}/change/"
    urls = [APP, JOBS, f"{JOBS}?state=failed", page, FAILURES, GROUPS, TASKS]
    for url in urls:
        assert "secret" in read_pages(superuser_client, url).lower(), url
    hide(Job, Q(queue="secret-payroll"))
    hide(Failure, Q(job__queue="secret-payroll"))
    for url in urls:
        html = read_pages(superuser_client, url)
        assert "secret" not in html.lower() and GROUPS not in html and TASKS not in html, url
    for url in (GROUPS, RETRY_GROUP, TASKS, f"{TASKS}task/?task={SECRET_TASK}"):
        assert superuser_client.get(url).status_code == 403, url
    assert TASKS not in read_pages(superuser_client, "/admin/")
    assert "Running 1" in get_page_text(superuser_client.get(APP))
    for url in (JOBS, page, FAILURES):
        assert "card declined" in read_pages(superuser_client, url), url
    assert search_jobs(superuser_client, "declined") == [shown.pk]


@pytest.mark.parametrize("by_hook", [False, True])
def test_hidden_failure_of_a_visible_job_is_neither_shown_nor_found(
    superuser_client: Client, make_job: MakeJob, hide: Hide, monkeypatch: pytest.MonkeyPatch, by_hook: bool
) -> None:
    job = make_job("failed", generation=1)
    create_failure(job, "SecretError", message="secret salary", traceback="secret line")
    if by_hook:
        monkeypatch.setattr(FailureAdmin, "has_view_permission", lambda *args: False)
    else:
        hide(Failure, Q(exception_class="SecretError"))
    html = read_pages(superuser_client, APP, f"{JOBS}?state=failed", f"{JOBS}{job.pk}/change/")
    assert "secret" not in html.lower()
    assert search_jobs(superuser_client, "salary") == []
    assert not superuser_client.get(f"{JOBS}?exception_class=SecretError").context["cl"].result_list


def test_hidden_rejections_workers_and_schedules_are_not_named(
    superuser_client: Client, make_job: MakeJob, hide: Hide
) -> None:
    job = make_job("done", generation=2, worker_ids=["a", "b"])
    Rejection.objects.create(
        job_id=job.pk, generation=1, action="complete", verdict="superseded", worker="secret"
    )
    Worker.objects.create(id="secret-worker", host="h", pid=1, concurrency=1)
    Schedule.objects.create(name="secret-schedule", task="t", rule="0 3 * * *", error="no such task")
    page = f"{JOBS}{job.pk}/change/"
    assert "was rejected" in get_page_text(superuser_client.get(page))
    for model in (Rejection, Worker, Schedule):
        hide(model, Q(pk__isnull=False))
    assert "secret" not in read_pages(superuser_client, APP, JOBS, page)
    assert "was rejected" not in get_page_text(superuser_client.get(page))


@pytest.mark.django_db(transaction=True)
def test_workflow_does_not_name_its_hidden_steps(superuser_client: Client, hide: Hide) -> None:
    steps = chain(prepare.s(), secret_step.s(), prepare.s(False))
    first, _hidden, last = steps.enqueue(on_failure=secret_step.s()).ids
    urls = [f"{JOBS}{first}/change/", f"{JOBS}{last}/change/", f"{JOBS}workflows/"]
    hide(Job, Q(task=secret_step.module_path))
    run_jobs(until_idle=True, raise_errors=False)
    assert "secret" not in read_pages(superuser_client, *urls)
    assert "Its on_failure step:" in read_pages(superuser_client, urls[0])


def test_group_retries_only_the_visible_jobs(superuser_client: Client, make_job: MakeJob, hide: Hide) -> None:
    hidden, shown = make_job("failed", queue="payroll"), make_job("failed")
    for job in (hidden, shown):
        create_failure(job, "E")
    hide(Job, Q(queue="payroll"))
    assert "Retry 1 job<" in superuser_client.get(GROUPS).text
    assert "Retry 1 job of" in get_page_text(superuser_client.post(RETRY_GROUP))
    superuser_client.post(RETRY_GROUP, {"post": "yes"})
    assert list(Job.objects.filter(state="ready")) == [shown]


@pytest.mark.parametrize("hook", ["has_retry_permission", "has_view_permission"])
def test_group_obeys_the_hooks_of_the_job_admin(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch, hook: str
) -> None:
    create_failure(make_job("failed"), "E")
    monkeypatch.setattr(JobAdmin, hook, lambda *args: False)
    assert "Retry" not in get_page_text(superuser_client.get(GROUPS))
    assert superuser_client.post(RETRY_GROUP, {"post": "yes"}).status_code == 403
    assert Job.objects.get().state == "failed"


@pytest.mark.django_db(databases=ALIASES)
def test_rows_are_hidden_in_the_selected_database(
    superuser_client: Client, settings: Any, hide: Hide
) -> None:
    settings.TASKS, settings.DATABASE_ROUTERS = build_tasks_setting(), ROUTERS
    for message in ("secret", "public"):
        job = Job.objects.using("other").create(task="t", state="failed", finished_at=timezone.now())
        Failure.objects.using("other").create(job=job, generation=0, kind="error", message=message)
    hide(Failure, Q(message="secret"))
    html = read_pages(superuser_client, "/admin/", f"{APP}?database=other", f"{JOBS}?database=other")
    assert "public" in html and "secret" not in html


@pytest.mark.django_db(transaction=True)
def test_cancelled_step_does_not_name_its_hidden_prerequisite(superuser_client: Client, hide: Hide) -> None:
    hidden, shown = chain(secret_step.s(), prepare.s()).enqueue().ids
    operations.cancel(hidden)
    hide(Job, Q(task=secret_step.module_path))
    failure = Failure.objects.get(job=shown)
    for url in (JOBS, f"{JOBS}{shown}/change/", FAILURES, f"{FAILURES}{failure.pk}/change/", GROUPS):
        html = read_pages(superuser_client, url)
        assert "a prerequisite of this job, was cancelled" in html and "secret" not in html, url
    assert search_jobs(superuser_client, "secret") == []


def test_late_rate_limit_does_not_name_the_queue_of_a_hidden_job(
    superuser_client: Client, hide: Hide
) -> None:
    ready, blocked = stage_unused_rate(blocked=1)
    Job.objects.filter(pk=ready).update(queue="secret-payroll")
    hide(Job, Q(queue="secret-payroll"))
    html = read_pages(superuser_client, f"{JOBS}{blocked}/change/")
    assert "allowed job" in html and "secret" not in html


@pytest.mark.parametrize("has_row", [False, True])
def test_hidden_queue_is_neither_shown_nor_changed(
    superuser_client: Client, make_job: MakeJob, hide: Hide, has_row: bool
) -> None:
    make_job(queue="secret-payroll")
    if has_row:
        Queue.objects.create(name="secret-payroll", concurrency=3)
    rows = list(Queue.objects.values_list())
    hide(Queue, Q(name__startswith="secret"))
    assert "secret" not in read_pages(superuser_client, QUEUES, APP)
    assert superuser_client.get(f"{QUEUES}secret-payroll/change/").status_code == 302
    superuser_client.post(f"{QUEUES}secret-payroll/change/", {"is_paused": "on", "concurrency": "1"})
    superuser_client.post(f"{QUEUES}secret-payroll/pause/")
    superuser_client.post(QUEUES, {"action": "pause_queues", "_selected_action": "secret-payroll"})
    assert list(Queue.objects.values_list()) == rows


@pytest.mark.django_db(databases=ALIASES)
@pytest.mark.parametrize(
    ("hidden", "names"),
    [
        (Q(name="*"), ["a", "b"]),
        (~Q(name__in=["a"]), ["a"]),
        (Q(concurrency=3), ["*", "a"]),
        (~Q(pk__in=[]), []),
    ],
)
def test_queue_filter_also_applies_to_queues_without_a_row(
    superuser_client: Client, settings: Any, hide: Hide, hidden: Q, names: list[str]
) -> None:
    settings.TASKS = {"default": {**build_tasks_setting()["default"], "QUEUES": ["a", "b"]}}
    settings.DATABASE_ROUTERS = ROUTERS
    Queue.objects.using("other").create(name="b", concurrency=3)
    hide(Queue, hidden)
    queues = superuser_client.get(f"{QUEUES}?database=other").context["cl"].result_list
    assert [queue.name for queue in queues] == names
    superuser_client.post(f"{QUEUES}a/pause/?database=other")
    assert Queue.objects.using("other").filter(name="a").exists() == ("a" in names)


@pytest.mark.parametrize("model", [Job, Queue])
def test_alerts_and_the_move_form_do_not_name_a_hidden_queue(
    make_staff_client: Callable[..., Client], make_job: MakeJob, hide: Hide, settings: Any, model: type[Model]
) -> None:
    settings.TASKS = {"default": {**settings.TASKS["default"], "QUEUES": []}}
    client, move = make_staff_client("view_job", "move_job", "view_rejection"), f"{JOBS}{make_job().pk}/move/"
    make_job(queue="secret-payroll", run_after=timezone.now() - timedelta(days=1))
    record_attempts("t", [1], seconds=1, queue="secret-payroll", rejected=1)
    assert "Queue secret-payroll: 1 attempt lost" in get_page_text(client.get(APP))
    assert "secret" in client.post(move).text
    hide(model, Q(queue="secret-payroll") if model is Job else Q(name="secret-payroll"))
    assert "secret" not in read_pages(client, APP)
    assert "secret" not in client.post(move).text


def test_alert_does_not_name_a_hidden_limit(superuser_client: Client, hide: Hide) -> None:
    stage_unused_rate()
    assert "Rate limit mail" in get_page_text(superuser_client.get(APP))
    hide(LimitState, Q(key="mail"))
    html = read_pages(superuser_client, APP)
    assert "Rate limit mail" not in html and 'data-key="queues"' in html


@pytest.mark.parametrize("graph_size", [1, 100], ids=["by task", "by stage"])
def test_workflow_names_its_visible_steps(
    superuser_client: Client, hide: Hide, monkeypatch: pytest.MonkeyPatch, graph_size: int
) -> None:
    monkeypatch.setattr("django_pgqueue.monitoring.job_story.workflows.MAX_GRAPH_SIZE", graph_size)
    first, _hidden = chain(prepare.s(), secret_step.s()).enqueue().ids
    hide(Job, Q(task=secret_step.module_path))
    html = read_pages(superuser_client, f"{JOBS}{first}/change/")
    assert "<strong>prepare</strong>" in html and "secret" not in html
