"""Tests for the Workflows page, the search by workflow, and the links to and from an `on_failure` step."""

import re
from html import unescape
from typing import Any

import pytest
from django.apps import apps
from django.contrib import admin
from django.test import Client

from django_pgqueue import chain, group, operations, task
from django_pgqueue.admin.jobs import workflows as admin_workflows
from django_pgqueue.constants import SETTLE_TASK
from django_pgqueue.models import Job
from django_pgqueue.monitoring.job_story import workflows
from django_pgqueue.testing import run_jobs
from tests.admin.helpers import Staff, capture_queries, get_page_html, get_page_text
from tests.admin.paths import JOBS
from tests.support.commands import run_jobs_command

pytestmark = pytest.mark.django_db(transaction=True)

WORKFLOWS = f"{JOBS}workflows/"


@task(max_attempts=1)
def reserve(ok: bool = True, workflow: int = 0) -> None:
    assert ok


@task(max_attempts=1)
def release(ok: bool = True) -> None:
    assert ok


@task
def release_in_steps(ok: bool = True, queue: str = "default") -> Any:
    return chain(release.s(), release.using(queue_name=queue).s(ok))


@task
def release_later(in_parallel: bool) -> Any:
    waiting = release.using(queue_name="reports").s()
    return chain(release.s(), (group if in_parallel else chain)(waiting, release.s()))


def enqueue_order(ok: bool = True, *, can_undo: bool = True) -> Any:
    return chain(reserve.s(), reserve.s(ok)).enqueue(on_failure=release.s(can_undo))


def run_all() -> None:
    run_jobs(until_idle=True, raise_errors=False)


def read_rows(client: Client, query: str = "") -> dict[int, list[str]]:
    """Return the text of each workflow's task, progress and compensation."""
    rows = {}
    for row in get_page_html(client.get(WORKFLOWS + query)).partition("<tbody>")[2].split("<tr>")[1:]:
        cells = re.findall(r"<t[dh][^>]*>(.*?)</t[dh]>", row, re.DOTALL)
        pk, name, progress, age, step = (" ".join(re.sub(r"<[^>]*>", " ", each).split()) for each in cells)
        assert age.endswith("ago")
        rows[int(pk.removeprefix("#"))] = [name.split()[0], progress, step]
    return rows


@pytest.mark.slow
def test_page_shows_progress_and_compensation_and_tabs_select_by_state(superuser_client: Client) -> None:
    done, failed, stuck = (enqueue_order(ok).workflow_id for ok in (True, False, False))
    Job.objects.filter(workflow_id=stuck, task=SETTLE_TASK).update(state="cancelled")
    not_undone = enqueue_order(can_undo=False).workflow_id
    operations.cancel(not_undone)
    first_failed = group(release.s(False), reserve.s()).enqueue().workflow_id
    reserve.enqueue(False)
    run_all()
    waiting = enqueue_order().workflow_id
    reserve.using(headers={"parent_job": "x"}).enqueue()
    assert list(read_rows(superuser_client).items()) == [
        (waiting, ["reserve", "0 of 2 done 1 blocked 1 ready", "pending"]),
        (first_failed, ["release", "1 of 2 done 1 done 1 failed", "-"]),
        (not_undone, ["reserve", "0 of 2 done 2 cancelled", "failed"]),
        (stuck, ["reserve", "1 of 2 done 1 done 1 failed", "not enqueued"]),
        (failed, ["reserve", "1 of 2 done 1 done 1 failed", "done"]),
        (done, ["reserve", "2 of 2 done 2 done", "not needed"]),
    ]
    assert list(read_rows(superuser_client, "?state=unfinished")) == [waiting]
    assert list(read_rows(superuser_client, "?state=failed")) == [first_failed, not_undone, stuck, failed]
    assert list(read_rows(superuser_client, "?state=cancelled")) == [not_undone, stuck]
    assert len(read_rows(superuser_client, "?state=%00&before=x")) == 6
    operations.delete(Job.objects.filter(task=release.module_path))
    assert read_rows(superuser_client)[failed][2] == "deleted"
    assert read_rows(superuser_client)[first_failed][:2] == ["reserve", "1 of 1 done 1 done"]


@pytest.mark.parametrize("query", ["", "?state=unfinished"])
def test_pages_cover_every_workflow_with_a_fixed_number_of_queries(
    superuser_client: Client, monkeypatch: pytest.MonkeyPatch, query: str
) -> None:
    ids = [enqueue_order().workflow_id]
    count = len(capture_queries(superuser_client, WORKFLOWS + query))
    ids += [enqueue_order().workflow_id for _ in range(3)]
    assert len(capture_queries(superuser_client, WORKFLOWS + query)) == count
    monkeypatch.setattr(admin_workflows, "WORKFLOWS_PER_PAGE", 2)
    older = superuser_client.get(WORKFLOWS + query).context["older_url"].removeprefix(WORKFLOWS)
    assert [*read_rows(superuser_client, query), *read_rows(superuser_client, older)] == ids[::-1]
    assert not superuser_client.get(WORKFLOWS + older).context["older_url"]


def test_page_marks_what_it_has_not_read(superuser_client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workflows, "MAX_SUMMARIZED_JOBS", 3)
    pk = group([reserve.s()] * 6).enqueue(on_failure=release.s()).workflow_id
    assert read_rows(superuser_client) == {pk: ["reserve", "4+ ready", "unknown"]}
    assert "may be missing" not in get_page_text(superuser_client.get(f"{WORKFLOWS}?state=unfinished"))
    monkeypatch.setattr(admin_workflows, "MAX_COUNT", 5)
    assert "may be missing" in get_page_text(superuser_client.get(f"{WORKFLOWS}?state=unfinished"))


def test_page_shows_only_what_the_job_admin_allows(
    make_staff_client: Staff, monkeypatch: pytest.MonkeyPatch
) -> None:
    hidden, shown = enqueue_order().workflow_id, enqueue_order().workflow_id
    assert make_staff_client("view_worker").get(WORKFLOWS).status_code == 403
    assert "login" in Client().get(WORKFLOWS)["Location"]
    job_admin = admin.site.get_model_admin(Job)
    get_queryset = job_admin.get_queryset
    monkeypatch.setattr(job_admin, "get_queryset", lambda request: get_queryset(request).exclude(pk=hidden))
    assert list(read_rows(make_staff_client("view_job"))) == [shown]


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_page_and_its_links_keep_to_the_selected_database(superuser_client: Client, settings: Any) -> None:
    backend = settings.TASKS["default"]
    other = {**backend, "OPTIONS": {**backend["OPTIONS"], "DATABASE": "other"}}
    settings.TASKS = {"default": backend, "other": other}
    step, undo = reserve.using(backend="other").s(), release.using(backend="other").s()
    pk = chain(step, step).enqueue(on_failure=undo).workflow_id
    for tab in ("", "unfinished"):
        assert read_rows(superuser_client, f"?database=default&state={tab}") == {}
        assert read_rows(superuser_client, f"?database=other&state={tab}")[pk][2] == "pending"
    html = superuser_client.get(f"{WORKFLOWS}?database=other").text
    assert f'href="{WORKFLOWS}?database=default"' in html
    links = re.findall(r'href="(/admin/django_pgqueue/job/[^"]*)"', html.partition("pgqueue-state-tabs")[2])
    assert len(links) == 8 and all("database=other" in unescape(url) for url in links)


def test_search_finds_the_jobs_of_a_workflow(superuser_client: Client) -> None:
    results, _ = enqueue_order(False), enqueue_order(False)
    pk = results.workflow_id
    named = int(reserve.enqueue(workflow=pk).id)
    for term, expected in {
        f"workflow={pk}": results.ids,
        f"workflow=#{pk}": results.ids,
        f"workflow = {pk} ok=false": results.ids[1:],
        f"workflow={pk} release": [],
        f'"workflow={pk}"': [named],
        "workflow=x": [],
    }.items():
        found = superuser_client.get(JOBS, {"q": term}).context["cl"].result_list
        assert sorted(job.pk for job in found) == list(expected), term


def test_each_step_shows_a_pending_compensation(superuser_client: Client) -> None:
    for pk in enqueue_order().ids:
        page = get_page_text(superuser_client.get(f"{JOBS}{pk}/change/"))
        assert f"Its on_failure step: pending {release.module_path}" in page
        assert (
            f"Its on_failure step, {release.module_path}, is pending"
            in run_jobs_command("explain", str(pk))[0]
        )


def test_compensation_links_to_its_workflow(superuser_client: Client) -> None:
    pk = enqueue_order(False).workflow_id
    run_all()
    step = Job.objects.get(task=release.module_path)
    link = f'<a href="{JOBS}?workflow={pk}">#{pk}</a>'
    assert f"because workflow {link} did not succeed" in superuser_client.get(f"{JOBS}{step.pk}/change/").text
    assert f"because workflow {pk} did not succeed" in run_jobs_command("explain", str(step.pk))[0]


def test_settling_task_has_a_statistics_page_but_is_not_listed(superuser_client: Client) -> None:
    enqueue_order()
    tasks = "/admin/django_pgqueue/taskstats/"
    assert "1 blocked" in get_page_text(superuser_client.get(f"{tasks}task/", {"task": SETTLE_TASK}))
    assert SETTLE_TASK not in get_page_html(superuser_client.get(tasks))


@pytest.mark.parametrize(("ok", "state"), [(True, "done"), (False, "failed")])
def test_compensation_has_the_state_of_its_returned_steps(
    superuser_client: Client, ok: bool, state: str
) -> None:
    pk = chain(reserve.s(), reserve.s(False)).enqueue(on_failure=release_in_steps.s(ok)).workflow_id
    run_all()
    assert read_rows(superuser_client)[pk][2] == state
    assert read_rows(superuser_client, "?state=unfinished") == {}
    assert f"{release_in_steps.module_path}, {state}" in run_jobs_command("explain", str(pk))[0]


def test_waiting_compensation_is_unfinished_and_its_cancellation_warns(superuser_client: Client) -> None:
    undo = release_in_steps.s(queue="reports")
    pk = chain(reserve.s(), reserve.s(False)).enqueue(on_failure=undo).workflow_id
    operations.pause_queue("reports")
    run_all()
    step = Job.objects.unfinished().get()
    assert read_rows(superuser_client, "?state=unfinished")[pk][2] == "ready"
    warning = "This stops the on_failure step of 1 workflow"
    for view in ("cancel", "cancel-workflow", "delete"):
        assert warning in get_page_text(superuser_client.post(f"{JOBS}{step.pk}/{view}/")), view
    assert warning in run_jobs_command("cancel", str(step.pk))[0]
    assert read_rows(superuser_client, "?state=cancelled")[pk][2] == "cancelled"


def test_cancelling_the_steps_of_an_ordinary_job_does_not_warn() -> None:
    operations.pause_queue("reports")
    release_in_steps.enqueue(queue="reports")
    run_all()
    assert workflows.describe_compensation_changes([Job.objects.unfinished().get().pk], using="default") == []


def test_workflow_is_found_by_its_id_or_that_of_a_job(superuser_client: Client) -> None:
    results, _ = enqueue_order(), enqueue_order()
    pk, lone = results.workflow_id, reserve.enqueue().id
    for term in (pk, f"%23{pk}", f"+{results.ids[1]}&state=failed"):
        assert list(read_rows(superuser_client, f"?q={term}")) == [pk], term
    for term in (lone, "x", "%00", "9" * 30):
        assert read_rows(superuser_client, f"?q={term}") == {}, term
    Job.objects.filter(pk=pk).delete()
    assert list(read_rows(superuser_client, f"?q={pk}")) == [pk]


def test_admin_index_leads_to_the_page(make_staff_client: Staff) -> None:
    client, entry = make_staff_client("view_job"), "/admin/django_pgqueue/workflowlist/"
    assert f'href="{entry}">Workflows<' in client.get("/admin/").text
    assert client.get(entry)["Location"] == WORKFLOWS
    assert entry not in make_staff_client("view_worker").get("/admin/").text
    assert "WorkflowList" not in {model.__name__ for model in apps.get_models()}  # It would need a migration.


def test_failed_compensation_leads_to_the_step_to_retry(superuser_client: Client) -> None:
    pk = chain(reserve.s(), reserve.s(False)).enqueue(on_failure=release_in_steps.s(False)).workflow_id
    run_all()
    step = Job.objects.get(task=release.module_path, state="failed")
    url = f"{JOBS}{step.pk}/change/"
    assert url in superuser_client.get(WORKFLOWS, {"q": pk}).text
    page = superuser_client.get(url)
    assert f"part of undoing workflow #{pk}" in get_page_text(page) and f"{step.pk}/retry/" in page.text
    text = get_page_text(superuser_client.get(f"{JOBS}{step.workflow_id}/change/"))
    assert "Retry those steps instead." in text and "new workflow" not in text


def start_waiting_compensation(*, in_parallel: bool = False) -> tuple[int, int]:
    """Return the IDs of the failed workflow and of its on_failure step."""
    operations.pause_queue("reports")
    pk = chain(reserve.s(), reserve.s(False)).enqueue(on_failure=release_later.s(in_parallel)).workflow_id
    run_all()
    return pk, Job.objects.filter(task=release_later.module_path).latest("pk").pk


@pytest.mark.parametrize("in_parallel", [False, True])
def test_compensation_that_has_lost_a_step_is_not_done(superuser_client: Client, in_parallel: bool) -> None:
    pk, head = start_waiting_compensation(in_parallel=in_parallel)
    assert operations.delete(Job.objects.get(queue="reports"))
    operations.delete(Job.objects.filter(state="cancelled"))
    assert read_rows(superuser_client)[pk][2] == "deleted"
    assert "not fully undone" in get_page_text(superuser_client.get(f"{JOBS}{head}/change/"))


def test_compensation_is_done_after_a_done_step_is_deleted(superuser_client: Client) -> None:
    pk, head = start_waiting_compensation()
    operations.resume_queue("reports")
    run_all()
    assert operations.delete(Job.objects.get(queue="reports"))
    assert read_rows(superuser_client)[pk][2] == "done"
    assert operations.delete(head)


def test_on_failure_step_is_deleted_only_with_its_unfinished_steps(superuser_client: Client) -> None:
    pk, head = start_waiting_compensation()
    page = superuser_client.get(f"{JOBS}{head}/delete/", follow=True)
    assert "still undoing a workflow" in get_page_text(page) and not operations.delete(head)
    assert pk in read_rows(superuser_client, "?state=unfinished")
    operations.delete(Job.objects.all())
    assert not Job.objects.exists()
