"""Tests that no page, command or log shows a secret in a limit key or a unique key."""

import html
import re
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import pytest
from django.contrib import admin
from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.admin.utils import quote
from django.contrib.auth import get_user_model
from django.db.models.functions import Now
from django.tasks.exceptions import InvalidTask
from django.test import Client

from django_pgqueue import Limit, operations, task
from django_pgqueue.admin import JobAdmin
from django_pgqueue.models import Job, LimitState
from django_pgqueue.policies.limits import update_limit_settings_from_jobs
from django_pgqueue.tasks import limits
from tests.admin.helpers import get_form_data, get_page_html, get_page_text
from tests.admin.paths import JOBS
from tests.monitoring.overview import add_worker, stage_unused_rate
from tests.support.commands import run_health, run_jobs_command, run_status

pytestmark = pytest.mark.django_db
APP = "/admin/django_pgqueue/"
LIMITS = f"{APP}limitstate/"
SECRET = "hunter2xyz"
URL = f"https://example.com/feed?token={SECRET}"


@task(limit="shop-{api_key}", concurrency=1, unique_key="{api_key}-{page}")
def by_name(api_key: str, page: int) -> None: ...


@task(limit="{url}", concurrency=1, unique_key="{url}/{page}")
def by_url(url: str, page: int) -> None: ...


@task(limit=Limit("secret-keys-shop-{api_key}", concurrency=1))
def shared(api_key: str, page: int) -> None: ...


@task(limit=lambda login, page: login["token"].upper(), concurrency=1, unique_key="{page}")
def nested(login: dict[str, str], page: int) -> None: ...


@task(limit=lambda phrase, page: phrase, concurrency=1, sensitive_arguments=["phrase"])
def sensitive(phrase: str, page: int) -> None: ...


@task(limit="tenant-{tenant}", concurrency=1, unique_key="page-{page}")
def by_tenant(tenant: str, page: int, password: str = "") -> None: ...


@task(limit=lambda host: host, concurrency=1)
def crawl(host: str) -> None: ...


@task(limit=Limit(lambda host: host, prefix="secret-keys-host:", concurrency=1))
def fetch(host: str) -> None: ...


@task(
    limit=Limit(lambda phrase: phrase, prefix="secret-keys-vault:", concurrency=1),
    sensitive_arguments=["phrase"],
)
def unlock(phrase: str) -> None: ...


ENQUEUERS: dict[str, Callable[[int], object]] = {
    "name": lambda page: by_name.enqueue(SECRET, page),
    "url": lambda page: by_url.enqueue(URL, page),
    "shared": lambda page: shared.enqueue(api_key=SECRET, page=page),
    "nested": lambda page: nested.enqueue({"token": SECRET}, page),
    "sensitive": lambda page: sensitive.enqueue(SECRET, page),
    "using": lambda page: by_tenant.using(limit=f"of-{SECRET}", unique_key=f"page-{SECRET}{page}").enqueue(
        "a", page, SECRET
    ),
}


def stage_stalled_limit(enqueue: Callable[[int], object]) -> Job:
    """Enqueue a hung job and another that it blocks, and return the latter."""
    add_worker(ago=-timedelta(hours=1))
    enqueue(1)
    enqueue(2)
    running, blocked = Job.objects.order_by("pk")
    update_limit_settings_from_jobs([str(blocked.limit_key)], using="default")
    since = Now() - timedelta(minutes=30)
    Job.objects.update(enqueued_at=since, run_after=since)
    Job.objects.filter(pk=running.pk).update(
        state="running", lease_until=Now() + timedelta(hours=1), last_attempted_at=since
    )
    return blocked


def get_limit_url(client: Client) -> str:
    table = client.get(LIMITS).text.partition("Also declared")[0]
    (url,) = re.findall(rf'href="({LIMITS}[^"]+/change/)"', table)
    return html.unescape(url)


def override_in_admin(client: Client, concurrency: int) -> str:
    url = get_limit_url(client)
    data = get_form_data(client.get(url)) | {"concurrency_override": str(concurrency), "_continue": "1"}
    return get_page_html(client.post(url, data, follow=True))


def iter_limit_pages(client: Client) -> Iterator[str]:
    url = get_limit_url(client)
    yield override_in_admin(client, 1)
    for each in (LIMITS, url, url.replace("/change/", "/history/"), "/admin/"):
        response = client.get(each)
        assert response.status_code == 200
        yield get_page_html(response)
    yield str(list(LogEntry.objects.values()))


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.django_db(transaction=True)  # The status commands query from another thread.
@pytest.mark.parametrize("is_importable", [True, False])
@pytest.mark.parametrize("case", ENQUEUERS)
def test_secret_in_key_is_shown_nowhere(
    superuser_client: Client, case: str, is_importable: bool, monkeypatch, caplog
) -> None:
    job, client = stage_stalled_limit(ENQUEUERS[case]), superuser_client
    if not is_importable:
        monkeypatch.delitem(globals(), job.task.rpartition(".")[2])
        monkeypatch.setattr(limits, "_SHARED_LIMITS", {})
    selection = {"action": "cancel_jobs", "_selected_action": [job.pk], "index": "0", "select_across": "1"}
    texts = [
        *(get_page_html(client.get(url)) for url in (APP, JOBS, f"{JOBS}{job.pk}/change/")),
        get_page_html(client.post(JOBS, get_form_data(client.get(JOBS)) | selection)),
        run_jobs_command("explain", str(job.pk))[0],
        str(run_health()),
        run_status(),
        run_status("--json"),
    ]
    assert [text for text in texts if not re.search(r"\*{8}[0-9a-f]{12}", text)] == []
    texts += [run_jobs_command("list", "--json", "--payload")[0], *iter_limit_pages(client)]
    Job.objects.all().delete()
    texts += iter_limit_pages(client)
    assert re.findall(f".*{SECRET}.*", "\n".join([*texts, caplog.text]).lower()) == []


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
def test_unused_rate_does_not_show_the_secret() -> None:
    stage_unused_rate()
    key = f"host:{URL}"
    LimitState.objects.update(key=key)
    Job.objects.exclude(limit_key=None).update(limit_key=key)
    output = run_status("--json")
    assert "unused_rate" in output and SECRET not in output


@pytest.mark.parametrize(
    ("key", "is_shown"),
    [
        ("paymnets", True),
        (f"{__name__}.crawl:example.com", True),
        ("secret-keys-host:example.com", True),
        (f"{__name__}.by_tenant:tenant-acme", True),
        (f"secret-keys-vault:{SECRET}", False),
        (f"{__name__}.by_name:shpo-{SECRET}", False),
        (f"{__name__}.sensitive:{SECRET}", False),
        (f"feed:{URL}", False),
    ],
)
def test_typed_key_is_masked_only_if_it_may_have_a_secret(
    superuser_client: Client, key: str, is_shown: bool, caplog
) -> None:
    operations.set_limit(key, concurrency=1)
    assert (key in get_page_text(superuser_client.get(LIMITS))) == is_shown
    assert SECRET not in caplog.text


@pytest.mark.parametrize("case", ENQUEUERS)
@pytest.mark.parametrize("is_importable", [True, False])
def test_overriding_the_masked_key_of_a_delayed_job_does_not_show_it(
    superuser_client: Client, case: str, is_importable: bool, monkeypatch
) -> None:
    ENQUEUERS[case](1)
    Job.objects.update(state="scheduled", run_after=Now() + timedelta(hours=1))
    if not is_importable:
        monkeypatch.delitem(globals(), Job.objects.get().task.rpartition(".")[2])
        monkeypatch.setattr(limits, "_SHARED_LIMITS", {})
    (masked,) = re.findall(
        r"Limit key: (.*)", run_jobs_command("explain", str(Job.objects.latest("pk").pk))[0]
    )
    operations.set_limit(masked, concurrency=2)
    text = get_page_text(superuser_client.get(LIMITS))
    assert masked in text and SECRET not in text.lower()


@pytest.mark.parametrize("case", ["nested", "sensitive", "name"])
def test_idle_key_stays_masked_when_it_is_opened_and_overridden(superuser_client: Client, case: str) -> None:
    ENQUEUERS[case](1)
    job = Job.objects.get()
    (masked,) = re.findall(r"Limit key: (.*)", run_jobs_command("explain", str(job.pk))[0])
    operations.cancel(job)
    url = f"{LIMITS}{quote(masked)}/change/"
    texts = [get_page_html(page := superuser_client.get(url))]
    texts.append(
        get_page_html(
            superuser_client.post(url, get_form_data(page) | {"concurrency_override": "3"}, follow=True)
        )
    )
    assert LimitState.objects.values_list("key", "concurrency_override").get() == (job.limit_key, 3)
    texts += iter_limit_pages(superuser_client)
    Job.objects.all().delete()
    texts += iter_limit_pages(superuser_client) if case != "sensitive" else ()
    assert SECRET not in "".join(texts).lower()


def test_typed_key_is_masked_if_the_search_for_its_jobs_times_out(
    superuser_client: Client, monkeypatch
) -> None:
    monkeypatch.setattr("django_pgqueue.operations.limits._find_job_with_key", lambda key, using: 0)
    operations.set_limit(f"{__name__}.nested:{SECRET}", concurrency=1)
    assert SECRET not in superuser_client.get(LIMITS).text


def test_typed_secret_is_not_recorded_in_the_history(superuser_client: Client) -> None:
    url = f"{LIMITS}{quote(f'{by_name.module_path}:shop-{SECRET}')}/change/"
    superuser_client.post(url, get_form_data(superuser_client.get(url)) | {"concurrency_override": "3"})
    assert SECRET not in str(LogEntry.objects.values().get())


def test_masked_key_can_be_overridden_and_resumed() -> None:
    job = stage_stalled_limit(ENQUEUERS["name"])
    (masked,) = re.findall(r"Limit key: (.*)", run_jobs_command("explain", str(job.pk))[0])
    assert masked.startswith(f"{by_name.module_path}:shop-********")
    for key in (masked, f"{by_name.module_path}:shop-{SECRET}"):
        operations.set_limit(key, concurrency=7)
        (status,) = operations.limit_status([key])
        assert (status.key, status.concurrency, status.blocked) == (key, 7, 1)
        LimitState.objects.update(paused_until=Now() + timedelta(hours=1))
        assert operations.clear_limit(key)
        stored = LimitState.objects.values_list("key", "concurrency_override", "paused_until").get()
        assert stored == (job.limit_key, None, None)

    LimitState.objects.all().delete()  # As before a worker has seen the key.
    operations.set_limit(masked, concurrency=0)
    assert LimitState.objects.get().key == job.limit_key
    with pytest.raises(ValueError, match="No limit or job has the masked key"):
        operations.set_limit(f"{masked[:-12]}{'0' * 12}", concurrency=1)


@pytest.mark.slow
def test_admin_links_and_history_work_with_masked_key(superuser_client: Client) -> None:
    job = stage_stalled_limit(ENQUEUERS["name"])
    by_name.enqueue("other", 1)
    user = get_user_model().objects.get()
    LogEntry.objects.log_actions(user.pk, LimitState.objects.all(), CHANGE, "An earlier change.")
    override_in_admin(superuser_client, 3)
    assert LimitState.objects.values_list("key", "concurrency_override").get() == (job.limit_key, 3)
    for url in (get_limit_url(superuser_client), f"{LIMITS}{quote(job.limit_key)}/change/"):
        text = get_page_text(superuser_client.get(url.replace("/change/", "/history/")))
        assert "An earlier change." in text and "Set “Concurrency” to 3." in text
    page = superuser_client.get(get_limit_url(superuser_client)).text
    for name, count in (("limit_key", 2), ("blocked_by", 1)):
        (url,) = re.findall(rf'href="({JOBS}\?{name}=[^"]+)"', page)
        assert len(superuser_client.get(html.unescape(url)).context["cl"].result_list) == count


def test_project_action_gets_the_limit_of_a_masked_checkbox(superuser_client: Client, monkeypatch) -> None:
    job, selected = stage_stalled_limit(ENQUEUERS["name"]), []

    def export(model_admin: object, request: object, queryset: Any) -> None:
        selected.extend(queryset.values_list("key", flat=True))

    monkeypatch.setattr(admin.site.get_model_admin(LimitState), "actions", [export])
    page = superuser_client.get(LIMITS).text
    keys = re.findall(r'name="_selected_action" value="([^"]+)"', page)
    superuser_client.post(LIMITS, {"action": "export", "index": "0", "_selected_action": keys})
    assert SECRET not in page and selected == [job.limit_key]


def test_search_cannot_guess_a_masked_key_piece_by_piece(superuser_client: Client) -> None:
    job = stage_stalled_limit(ENQUEUERS["name"])

    def search(term: str) -> list[LimitState]:
        return list(superuser_client.get(LIMITS, {"q": term}).context["cl"].result_list)

    assert search(f"shop-{SECRET[:1]}") == search(SECRET) == []
    (found,) = search("by_name shop-")
    assert search(found.key) == search(str(job.limit_key)) == [found]


def test_key_from_visible_arguments_is_shown(superuser_client: Client) -> None:
    job = stage_stalled_limit(lambda page: by_tenant.enqueue("acme", page, SECRET))
    text = get_page_text(superuser_client.get(f"{JOBS}{job.pk}/change/"))
    assert f"{by_tenant.module_path}:tenant-acme is reached" in text and "page-2" in text
    host = crawl.using(unique_key="import-7").enqueue("example.com")
    text = get_page_text(superuser_client.get(f"{JOBS}{host.id}/change/"))
    assert "crawl:example.com" in text and "import-7" in text
    Job.objects.all().delete()
    assert "by_tenant:tenant-acme" in get_page_text(superuser_client.get(LIMITS))


def test_key_from_argument_that_the_project_redacts_is_masked(superuser_client: Client, monkeypatch) -> None:
    def redact(self: JobAdmin, value: Any) -> Any:
        return value | {"kwargs": value["kwargs"] | {"tenant": "***"}} if "kwargs" in value else value

    monkeypatch.setattr(JobAdmin, "redact", redact)
    job = stage_stalled_limit(lambda page: by_tenant.enqueue(SECRET, page))
    for url in (JOBS, f"{JOBS}{job.pk}/change/", LIMITS):
        assert SECRET not in superuser_client.get(url).text


def test_error_for_long_key_does_not_quote_it() -> None:
    with pytest.raises(InvalidTask) as declared:
        crawl.using(unique_key=URL * 10)
    with pytest.raises(ValueError, match="at most") as overridden:
        operations.set_limit(URL * 10, concurrency=1)
    assert SECRET not in f"{declared.value} {overridden.value}"
