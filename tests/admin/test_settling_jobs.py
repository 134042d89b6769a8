"""A filter for cancelling leaves out a workflow's settling job, and its ID reaches it."""

from io import StringIO
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import connection
from django.db.models import Window
from django.db.models.functions import RowNumber
from django.test import Client

from django_pgqueue import operations
from django_pgqueue.constants import SETTLE_TASK
from django_pgqueue.models import Job
from django_pgqueue.monitoring.arguments import NameValueMatcher
from django_pgqueue.testing import run_jobs
from tests.admin.helpers import get_messages
from tests.admin.paths import JOBS
from tests.admin.test_workflow_actions import enqueue_half_finished, step, submit, undo
from tests.support.commands import run_jobs_command

pytestmark = pytest.mark.django_db(transaction=True)

REFUSAL = "undoes its workflow after a failure, and only deleting it prevents that"


def get_settling_priorities() -> list[int]:
    return list(Job.objects.filter(task=SETTLE_TASK).order_by("pk").values_list("priority", flat=True))


def test_list_of_ids_reaches_a_settling_job() -> None:
    *_, settling = enqueue_half_finished()
    assert operations.move([settling], priority=5).changed == 1
    assert REFUSAL in str(operations.cancel([settling], force=True))


@pytest.mark.parametrize(
    ("select", "count"),
    [
        (lambda jobs: jobs.order_by("-pk")[:2], 1),
        (lambda jobs: jobs.alias(rank=Window(RowNumber(), order_by="-pk")).filter(rank__lte=2), 1),
        (lambda jobs: jobs.order_by("task", "pk").distinct("task"), 1),
        (lambda jobs: jobs.filter(state="ready").union(jobs.filter(state="blocked")), 2),
        (lambda jobs: jobs.union(jobs).order_by("-pk")[:2], 1),
        (lambda jobs: jobs.union(jobs).order_by("state", "-pk")[:2], 1),
    ],
)
def test_any_queryset_leaves_out_a_settling_job(select: Any, count: int) -> None:
    enqueue_half_finished()
    result = operations.cancel(select(Job.objects.unfinished()))
    assert (result.changed, result.skipped) == (count, {})


def test_command_reaches_a_settling_job_by_its_id() -> None:
    *_, settling = enqueue_half_finished()
    run_jobs_command("move", str(settling), "--to-priority", "5")
    assert get_settling_priorities() == [5]
    out = StringIO()
    with pytest.raises(CommandError):
        call_command("pgqueue", "jobs", "cancel", str(settling), stdout=out)
    assert out.getvalue() == f"0 jobs changed; 1 skipped: {REFUSAL}\n"


@pytest.mark.parametrize("selection", [["--all"], ["--where", "tenant=4"]])
def test_limit_reads_only_the_jobs_that_it_needs(
    selection: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    enqueue_half_finished(2)
    step.using(headers={"tenant": 4}).enqueue_many([()] * 50)
    matched, statements, select = [], [], NameValueMatcher.select
    monkeypatch.setattr(NameValueMatcher, "select", lambda *args: matched.append(1) or select(*args))
    with connection.execute_wrapper(lambda run, sql, *args: statements.append(sql) or run(sql, *args)):
        out, _ = run_jobs_command("move", *selection, "--limit", "3", "--to-priority", "5")
    assert "3 jobs changed" in out and get_settling_priorities() == [5, 0]
    assert len(matched) <= 3 and any("LIMIT 3" in sql for sql in statements)


def test_admin_moves_a_settling_job_from_its_page_or_its_row(superuser_client: Client) -> None:
    *_, settling = enqueue_half_finished()
    (button,) = superuser_client.get(f"{JOBS}{settling}/change/").context["job_actions"]
    assert "Move" in str(button)
    page = superuser_client.post(f"{JOBS}{settling}/move/")
    assert submit(superuser_client, page, priority="5") == ["1 job changed (1 blocked)."]
    page = superuser_client.post(JOBS, {"action": "move_jobs", "_selected_action": [settling]})
    assert submit(superuser_client, page, priority="6") == ["1 job changed (1 blocked)."]
    assert get_settling_priorities() == [6]


def test_admin_says_why_a_settling_job_cannot_be_cancelled(superuser_client: Client) -> None:
    *_, settling = enqueue_half_finished()
    page = superuser_client.post(JOBS, {"action": "cancel_jobs", "_selected_action": [settling]}, follow=True)
    assert get_messages(page) == [f"1 skipped: the job {REFUSAL}."]


def test_page_of_an_on_failure_step_offers_no_cancellation(superuser_client: Client) -> None:
    operations.cancel(enqueue_half_finished()[1])
    run_jobs()
    waiting = Job.objects.ready().get(task=undo.module_path)
    buttons = superuser_client.get(f"{JOBS}{waiting.pk}/change/").context["job_actions"]
    assert [button["name"] for button in buttons] == ["move"]
