"""Tests that the history of queues, limits, workers and schedules outlives their rows."""

from io import StringIO

import pytest
from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.admin.utils import quote
from django.contrib.auth import get_user_model
from django.core.management import call_command
from django.test import Client

from django_pgqueue import operations
from django_pgqueue.admin import LimitAdmin, WorkerAdmin, status_page
from django_pgqueue.models import Event, Job, LimitState, Schedule, Worker
from tests.admin.helpers import Staff
from tests.admin.paths import QUEUES, SCHEDULES
from tests.admin.schedules import build_form_data, create_schedule
from tests.admin.test_history import save
from tests.admin.test_limits import LIMITS

pytestmark = pytest.mark.django_db(transaction=True)

WORKERS = "/admin/django_pgqueue/worker/"


def get_rows(client: Client, url: str) -> list[tuple[str, ...]]:
    """Return the author, the subject and the text of each entry. The superuser is called "admin"."""
    response = client.get(url)
    own_name = response.wsgi_request.user.get_username()
    return [
        ("admin" if actor == own_name else actor, *rest) for _at, actor, *rest in response.context["rows"]
    ]


def create_worker(name: str) -> None:
    Worker.objects.create(id=name, host="h", pid=1, concurrency=1, queues=["emails"])


@pytest.mark.slow
def test_drain_is_listed_after_the_worker_has_exited(superuser_client: Client) -> None:
    create_worker("a")
    create_worker("b")
    superuser_client.post(f"{WORKERS}a/drain/", {"post": "yes"})
    operations.drain_worker("b", by="anna")
    Worker.objects.all().delete()
    rows = [("anna", "b", "Drain (emails)"), ("admin", "a", "Drain (emails)")]
    assert f'href="{WORKERS}history/"' in superuser_client.get(WORKERS).text
    assert get_rows(superuser_client, f"{WORKERS}history/") == rows
    assert get_rows(superuser_client, f"{WORKERS}a/history/") == rows[1:]
    assert get_rows(superuser_client, f"{QUEUES}history/") == []


@pytest.mark.slow
def test_override_is_listed_after_its_key_was_pruned(superuser_client: Client) -> None:
    LimitState.objects.create(key="k", concurrency=1)
    save(superuser_client, f"{LIMITS}k/change/", concurrency_override="0")
    operations.clear_limit("k", by="anna")
    LimitState.objects.all().delete()
    rows = [("anna", "k", "Cleared the overrides"), ("admin", "k", "Set “Concurrency” to 0.")]
    assert get_rows(superuser_client, f"{LIMITS}history/") == rows
    assert get_rows(superuser_client, f"{LIMITS}k/history/") == rows


@pytest.mark.slow
def test_pause_is_listed_after_its_queue_has_gone(superuser_client: Client) -> None:
    for action, name in (("pause", "anna"), ("resume", "bob"), ("resume", "carl")):
        call_command("pgqueue", "queues", action, "old", "--force", "--by", name, stdout=StringIO())
    superuser_client.post(f"{QUEUES}default/pause/")
    rows = [("admin", "default", "Paused"), ("bob", "old", "Resumed"), ("anna", "old", "Paused")]
    assert get_rows(superuser_client, f"{QUEUES}history/") == rows
    assert get_rows(superuser_client, f"{QUEUES}old/history/") == rows[1:]


def test_deleted_schedule_is_listed_by_name(superuser_client: Client) -> None:
    superuser_client.post(f"{SCHEDULES}{create_schedule().pk}/delete/", {"post": "yes"})
    assert get_rows(superuser_client, f"{SCHEDULES}history/") == [("admin", "nightly", "Deletion")]


def test_operation_without_an_author_records_nothing() -> None:
    operations.pause_queue("default")
    operations.resume_queue("default")
    operations.set_limit("k", concurrency=1)
    assert not Event.objects.exists()


def test_history_masks_a_secret_key(superuser_client: Client) -> None:
    key = "https://ada:hunter2@example.com/"
    operations.set_limit(key, concurrency=1, by="anna")
    LogEntry.objects.log_actions(
        get_user_model().objects.get().pk, LimitState.objects.all(), CHANGE, "Earlier."
    )
    LimitState.objects.all().delete()
    (_, first, _), (_, second, _) = get_rows(superuser_client, f"{LIMITS}history/")
    assert first == second and "hunter2" not in f"{first} {Event.objects.get().note}"


@pytest.mark.slow
def test_history_follows_the_permission_and_the_queryset(make_staff_client: Staff, monkeypatch) -> None:
    create_worker("a")
    operations.drain_worker("a", by="anna")
    viewer, outsider = make_staff_client("view_worker"), make_staff_client("view_job")
    assert len(get_rows(viewer, f"{WORKERS}history/")) == 1
    assert [outsider.get(f"{WORKERS}{path}history/").status_code for path in ("", "gone/")] == [403, 403]
    get_queryset = WorkerAdmin.get_queryset
    monkeypatch.setattr(WorkerAdmin, "get_queryset", lambda *args: get_queryset(*args).none())
    assert get_rows(viewer, f"{WORKERS}history/") == get_rows(viewer, f"{WORKERS}a/history/") == []


@pytest.mark.slow
def test_pages_interleave_both_sources(superuser_client: Client, monkeypatch) -> None:
    monkeypatch.setattr(status_page, "HISTORY_PAGE_SIZE", 3)
    for name in ("anna", "bob"):
        operations.pause_queue("default", by=name)
        superuser_client.post(f"{QUEUES}default/resume/")
    pages = [
        [row[0] for row in get_rows(superuser_client, f"{QUEUES}history/?p={p}")] for p in ("x", 2, 2**62)
    ]
    assert pages == [["admin", "bob", "admin"], ["anna"], []]
    assert 'href="?p=2"' in superuser_client.get(f"{QUEUES}history/").text


@pytest.mark.slow
def test_restricted_list_hides_deleted_and_masked_rows_of_others(
    superuser_client: Client, monkeypatch
) -> None:
    for key in ("own", "https://own:hunter2@example.com/", "https://other:hunter2@example.com/", "pruned"):
        operations.set_limit(key, concurrency=1, by="anna")
    LimitState.objects.filter(key="pruned").delete()
    masked = get_rows(superuser_client, f"{LIMITS}history/")[2][1]
    get_queryset = LimitAdmin.get_queryset
    monkeypatch.setattr(
        LimitAdmin, "get_queryset", lambda *args: get_queryset(*args).filter(key__contains="own")
    )
    assert [row[1] for row in get_rows(superuser_client, f"{LIMITS}history/")] == [masked, "own"]
    assert get_rows(superuser_client, f"{LIMITS}pruned/history/") == []
    assert len(get_rows(superuser_client, f"{LIMITS}{quote(masked)}/history/")) == 1


@pytest.mark.slow
@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_change_is_listed_only_for_its_database(superuser_client: Client, settings) -> None:
    backend = "django_pgqueue.backend.PgQueueBackend"
    settings.TASKS = {
        alias: {"BACKEND": backend, "OPTIONS": {"DATABASE": alias}} for alias in ("default", "other")
    }
    superuser_client.post(f"{QUEUES}default/pause/?database=other")
    operations.resume_queue("default", by="anna", using="other")
    assert get_rows(superuser_client, f"{QUEUES}history/?database=default") == []
    rows = [("anna", "default", "Resumed"), ("admin", "default", "Paused [other]")]
    assert get_rows(superuser_client, f"{QUEUES}history/?database=other") == rows


def test_queue_concurrency_is_recorded(superuser_client: Client) -> None:
    for concurrency in (3, None):
        operations.set_queue_concurrency("default", concurrency, by="anna")
    rows = get_rows(superuser_client, f"{QUEUES}default/history/")
    assert [row[2] for row in rows] == ["Cleared the concurrency", "Set the concurrency to 3"]


def test_enabling_and_disabling_a_schedule_is_recorded(superuser_client: Client) -> None:
    schedule = create_schedule()
    operations.disable_schedule("nightly", by="anna")
    for name in ("bob", "carl"):
        operations.enable_schedule("nightly", by=name)
    rows = [("bob", "nightly", "Enabled"), ("anna", "nightly", "Disabled")]
    for path in ("", f"{schedule.pk}/"):
        assert get_rows(superuser_client, f"{SCHEDULES}{path}history/") == rows


def test_each_manual_run_of_a_schedule_is_recorded_once(superuser_client: Client) -> None:
    url = f"{SCHEDULES}{create_schedule().pk}/"
    superuser_client.post(f"{url}run/")
    call_command("pgqueue", "schedules", "run", "nightly", "--by=anna", stdout=StringIO())
    first, second = Job.objects.order_by("pk").values_list("pk", flat=True)
    rows = [("anna", "nightly", f"Run now: job {second}"), ("admin", "nightly", f"Run now: job {first}")]
    assert get_rows(superuser_client, f"{url}history/") == rows


@pytest.mark.slow
@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_added_and_deleted_schedule_is_listed_only_for_its_database(
    superuser_client: Client, settings
) -> None:
    backend = "django_pgqueue.backend.PgQueueBackend"
    settings.TASKS = {
        alias: {"BACKEND": backend, "OPTIONS": {"DATABASE": alias}} for alias in ("default", "other")
    }
    url = f"{SCHEDULES}add/?database=default"
    values = {"name": "weekly", "task": "testproject.lab.tasks.plain", "rule": "0 9 * * 1"}
    superuser_client.post(url, build_form_data(superuser_client, url, **values))
    pk = Schedule.objects.using("default").get().pk
    Schedule.objects.using("other").create(pk=pk, **values | {"name": "nightly"})
    superuser_client.post(f"{SCHEDULES}{pk}/delete/?database=default", {"post": "yes"})
    assert get_rows(superuser_client, f"{SCHEDULES}{pk}/history/?database=other") == []
    rows = [("admin", "weekly", "Deletion [default]"), ("admin", "weekly", "Addition [default]")]
    assert get_rows(superuser_client, f"{SCHEDULES}history/?database=default") == rows


def test_history_names_all_queues(superuser_client: Client) -> None:
    operations.pause_queue("*", by="anna")
    superuser_client.post(f"{QUEUES}*/resume/")
    rows = [("admin", "all queues", "Resumed"), ("anna", "all queues", "Paused")]
    assert get_rows(superuser_client, f"{QUEUES}history/") == rows


def test_page_of_an_exited_worker_leads_to_the_list(
    superuser_client: Client, make_staff_client: Staff
) -> None:
    page = superuser_client.get(f"{WORKERS}box_3A1/change/", follow=True)
    assert page.redirect_chain == [(WORKERS, 302)] and "Worker box:1 was not found." in page.text
    assert make_staff_client("view_job").get(f"{WORKERS}box_3A1/change/").status_code == 403


def test_history_is_titled_with_its_row(superuser_client: Client) -> None:
    for url, subject in (
        (QUEUES, "Queues"),
        (f"{QUEUES}*/", "all queues"),
        (f"{SCHEDULES}{create_schedule().pk}/", "nightly"),
        (f"{WORKERS}gone/", "gone"),
    ):
        assert superuser_client.get(f"{url}history/").context["title"] == f"Change history: {subject}"
