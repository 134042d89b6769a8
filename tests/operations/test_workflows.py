"""Tests for workflow IDs in `get_workflow()`, the commands and the admin."""

import json
import re
from html import unescape
from io import StringIO

import pytest
from django.contrib.auth.models import Permission
from django.core.management import CommandError, call_command
from django.tasks.exceptions import TaskResultDoesNotExist

from django_pgqueue import chain, get_workflow, group, task
from django_pgqueue.admin.jobs import workflows as admin_workflows
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from testproject import consumer
from tests.admin.helpers import get_page_text
from tests.support.jobs import claim_one

pytestmark = pytest.mark.django_db(transaction=True)

JOBS = "/admin/django_pgqueue/job/"


@task(takes_context=True)
def identify(context) -> int:
    return context.workflow_id


def run_command(*arguments: object) -> str:
    call_command("pgqueue", "jobs", *map(str, arguments), stdout=(output := StringIO()))
    return output.getvalue()


def enqueue_started_workflow():
    """Return the results of a workflow with one job done, one ready and two blocked, beside an unrelated job."""
    results = group(identify.s(), identify.s()).then(identify.s(), identify.s(), run_anyway=True).enqueue()
    identify.enqueue()
    consumer.complete(claim_one())
    return results


@pytest.mark.parametrize("backend", ["backend.PgQueueBackend", "testing.ImmediateBackend"])
def test_every_step_knows_its_workflow(backend, settings) -> None:
    settings.TASKS = {"default": {"BACKEND": f"django_pgqueue.{backend}"}}
    results, lone = group(identify.s(), chain(identify.s(), identify.s())).enqueue(), identify.enqueue()
    if backend.endswith("PgQueueBackend"):
        run_jobs()
    assert [result.return_value for result in results] == [results.workflow_id] * 3
    assert identify.get_result(lone.id).return_value == int(lone.id)
    workflow = get_workflow(str(results.workflow_id))
    assert (workflow.counts, workflow.is_finished) == ({"done": 3}, True)


def test_immediate_backend_explains_that_it_has_no_rows(settings) -> None:
    settings.TASKS = {"default": {"BACKEND": "django_pgqueue.testing.ImmediateBackend"}}
    with pytest.raises(RuntimeError, match="ImmediateBackend stores no jobs"):
        get_workflow(chain(identify.s()).enqueue().workflow_id).jobs.count()


@task(takes_context=True)
def cancel_itself(context, how: str) -> None:
    assert (get_workflow(context.workflow_id) if how == "workflow" else context.task_result).cancel()
    context.check()


@pytest.mark.parametrize(
    ("how", "counts"), [("job", {"cancelled": 1, "done": 1}), ("workflow", {"cancelled": 2})]
)
def test_task_cancels_itself_with_immediate_backend(settings, how, counts) -> None:
    settings.TASKS = {"default": {"BACKEND": "django_pgqueue.testing.ImmediateBackend"}}
    results = cancel_itself.s(how).then(identify.s(), run_anyway=True).enqueue()
    assert get_workflow(results.workflow_id).counts == counts


def test_unknown_ids_and_later_steps_name_no_workflow() -> None:
    results = enqueue_started_workflow()
    for workflow_id in (results.ids[1], 2**70, "x", group([]).enqueue().workflow_id):
        with pytest.raises(TaskResultDoesNotExist):
            get_workflow(workflow_id)


def test_cancel_stops_every_unfinished_job_including_those_that_run_anyway() -> None:
    results = enqueue_started_workflow()
    workflow = get_workflow(results.workflow_id)
    assert (workflow.counts, workflow.is_finished) == ({"done": 1, "ready": 1, "blocked": 2}, False)
    assert sorted(job.pk for job in workflow.jobs) == list(results.ids)
    assert workflow.cancel(by="ada") == 3
    assert get_workflow(workflow.id).counts == {"done": 1, "cancelled": 3}
    assert Job.objects.unfinished().count() == 1


def test_commands_show_filter_and_cancel_a_workflow() -> None:
    results = enqueue_started_workflow()
    for job_id in results.ids[:2]:
        assert f"Workflow {results.workflow_id}: 2 blocked, 1 ready, 1 done" in run_command("explain", job_id)
    assert "Workflow" not in run_command("explain", results.ids[-1] + 1)
    assert len(json.loads(run_command("list", "--json", "--workflow", results.workflow_id))) == 4
    run_command("cancel", "--workflow", results.workflow_id)
    assert Job.objects.unfinished().count() == 1
    with pytest.raises(CommandError, match=f"is a step of workflow {results.workflow_id}"):
        run_command("list", "--workflow", results.ids[1])
    with pytest.raises(CommandError, match="--workflow must be"):
        run_command("cancel", "--workflow", "")


def test_admin_shows_filters_and_cancels_a_workflow(admin_client) -> None:
    results = enqueue_started_workflow()
    page = admin_client.get(f"{JOBS}{results.ids[1]}/change/")
    assert re.search(f"#{results.workflow_id} ?: 1 of 4 done", get_page_text(page))
    listed = admin_client.get(page.context["workflow_url"]).context["cl"].result_list
    assert sorted(job.pk for job in listed) == list(results.ids)

    url = page.context["cancel_workflow_url"]
    assert admin_client.get(url).status_code == 302
    question = admin_client.post(url)
    assert "Cancel 3 jobs?" in get_page_text(question) and Job.objects.unfinished().count() == 4
    fields = re.findall(r'<input type="hidden" name="([^"]+)" value="([^"]*)"', question.text)
    answer = admin_client.post(url, {name: unescape(value) for name, value in fields}, follow=True)
    assert "3 jobs changed (3 cancelled)" in get_page_text(answer) and "Cancel workflow" not in get_page_text(
        answer
    )
    assert Job.objects.unfinished().count() == 1


def test_admin_refers_a_large_workflow_to_the_command(admin_client, monkeypatch) -> None:
    monkeypatch.setattr(admin_workflows, "MAX_CANCELLED_JOBS", 2)
    workflow_id = enqueue_started_workflow().workflow_id
    page = admin_client.post(f"{JOBS}{workflow_id}/cancel-workflow/", follow=True)
    assert f"pgqueue jobs cancel --workflow {workflow_id}" in get_page_text(page)


def test_cancelling_a_workflow_needs_the_permission(client, django_user_model) -> None:
    user = django_user_model.objects.create_user("viewer", is_staff=True)
    user.user_permissions.add(Permission.objects.get(codename="view_job"))
    client.force_login(user)
    workflow_id = enqueue_started_workflow().workflow_id
    assert "Cancel workflow" not in client.get(f"{JOBS}{workflow_id}/change/").text
    assert client.post(f"{JOBS}{workflow_id}/cancel-workflow/").status_code == 403
