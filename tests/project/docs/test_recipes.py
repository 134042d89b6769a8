"""The examples in the recipes have the documented results."""

import json
import re
from email import message_from_bytes, policy
from pathlib import Path
from unittest.mock import AsyncMock, patch

import pytest
from django.contrib.auth.models import AnonymousUser, User
from django.db import transaction
from django.test.utils import isolate_apps

from django_pgqueue import JobResult, task
from django_pgqueue.models import Answer, Job
from django_pgqueue.signals import job_failed
from django_pgqueue.testing import assert_enqueued, run_jobs
from tests.support.harness import ProcessHarness

PAGE = (Path(__file__).parents[3] / "docs/recipes/failure-email.md").read_text()
SETTINGS, RECEIVERS = re.findall(r"^```python\n(.*?)```", PAGE, re.DOTALL | re.MULTILINE)
SIGNAL_SETTINGS = SETTINGS.replace('["console", "mail"]', '["console"]')
APPS = """
from django.apps import AppConfig


class ShopConfig(AppConfig):
    name = "shop"

    def ready(self):
        from . import receivers
"""
BASE_SETTINGS = """
from tests.integration.processes.settings import *

INSTALLED_APPS = [*INSTALLED_APPS, "shop"]
ADMINS = ["anna@example.com"]
"""


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.compat
@pytest.mark.parametrize(
    ("settings", "subject"),
    [
        (SETTINGS, r"attempt 2 of 2 failed.*: tests\.worker\.tasks\.Deliberate: always$"),
        (SIGNAL_SETTINGS, r"tests\.worker\.tasks\.fail has failed$"),
    ],
    ids=["logging", "signal"],
)
def test_permanent_failure_sends_one_email_with_traceback(
    harness: ProcessHarness, tmp_path: Path, settings: str, subject: str
) -> None:
    app = tmp_path / "shop"
    app.mkdir()
    (app / "__init__.py").touch()
    (app / "apps.py").write_text(APPS if settings == SIGNAL_SETTINGS else "")
    (app / "receivers.py").write_text(RECEIVERS)
    (tmp_path / "recipe_settings.py").write_text(BASE_SETTINGS + settings)
    job = harness.enqueue("tests.worker.tasks.fail", max_attempts=2)
    worker = harness.worker(
        "--concurrency",
        "1",
        "--max-tasks",
        "2",
        wait=False,
        settings={"tasks": {"TASK_MODULES": ["tests.worker.tasks"]}},
        env={
            "DJANGO_SETTINGS_MODULE": "recipe_settings",
            "PYTHONPATH": str(tmp_path),
            "SHOP_FILES": str(tmp_path),
        },
    )
    assert worker.wait() == 0, worker.output
    harness.assert_job(job, state="failed", generation=2, attempts=2)
    (file,) = (tmp_path / "mails").iterdir()
    mail = message_from_bytes(file.read_bytes(), policy=policy.default)
    assert mail["To"] == "anna@example.com"
    assert re.search(subject, mail["Subject"])
    body = mail.get_body()
    assert body is not None
    assert "in fail" in body.get_content() and "always" in body.get_content()


def test_failure_email_settings_pass_checks(open_page, settings) -> None:
    settings.ADMINS = ["anna@example.com"]
    with open_page("docs/recipes/failure-email.md") as page:
        assert job_failed.disconnect(page.run().report_failure)


@task
def echo(value: str) -> str:
    return value


@task
def publish(path: str) -> None:
    pass


@task(takes_context=True)
def export_orders(context, month: str) -> None:
    with context.complete():
        publish.enqueue(f"{month}.csv")


@pytest.mark.django_db
def test_completed_job_enqueues_follow_up() -> None:
    export_orders.enqueue("2027-01")
    run_jobs()
    assert_enqueued(publish, "2027-01.csv")


def test_view_returns_result_or_job_id(open_page, rf) -> None:
    with open_page("docs/recipes/wait-for-result.md", export_orders=echo) as page:
        examples = page.run()
        anonymous, get, post = rf.post("/"), rf.get("/"), rf.post("/")
        anonymous.user, get.user, post.user = AnonymousUser(), User(), User()
        assert [examples.export_view(request).status_code for request in (anonymous, get)] == [302, 405]
        assert not Job.objects.exists()
        with patch.object(JobResult, "wait", side_effect=TimeoutError):
            assert examples.export_view(post).status_code == 202
        with patch.object(JobResult, "wait", lambda result, timeout: (run_jobs(), result.refresh())):
            assert json.loads(examples.export_view(post).content) == {"status": "SUCCESSFUL"}
        result = echo.enqueue("2027-01")
        run_jobs()
        with patch.object(examples.connections, "close_all") as close_all:
            assert examples.wait_without_connection(result).status == "SUCCESSFUL"
        close_all.assert_called_once()


def test_progress_bar_blocks_run(open_page) -> None:
    with open_page("docs/recipes/progress-bar.md") as page:
        with (
            isolate_apps("testproject.shop"),
            patch.object(page.module, "__name__", "testproject.shop.models"),
        ):
            page.run(through="class ProductImport")
        page.run()  # test_progress_bar.py tests the behaviour.


def test_commands_delete_jobs_with_header(open_page) -> None:
    with open_page("docs/recipes/delete-customer-jobs.md", publish=echo) as page:
        page.run(through='"tenant": 42')
        assert Job.objects.filter(headers__tenant=42).exists()
    assert not Job.objects.filter(headers__tenant=42).exists()


@pytest.mark.django_db
def test_customers_answers_are_deleted_with_or_without_a_job() -> None:
    for number, customer in enumerate((42, 42, 420)):  # The second answer's job has been pruned.
        Answer.objects.create(key=f"customer-{customer}-{number}", job_id=-1 if number == 1 else None)
    page = (Path(__file__).parents[3] / "docs/recipes/delete-customer-jobs.md").read_text()
    (code,) = re.findall(r"`(Answer\.objects.*?)`", page)
    eval(code)
    assert Answer.objects.get().key == "customer-420-2"


def test_job_inserted_with_sql_runs(open_page) -> None:
    with open_page("docs/recipes/enqueue-from-sql.md", publish=publish) as page:
        page.run()
        assert run_jobs(queue="reports").done


def test_reference_to_job_has_no_constraint(open_page) -> None:
    with open_page("docs/recipes/reference-a-job.md") as page:
        with (
            isolate_apps("testproject.shop"),
            patch.object(page.module, "__name__", "testproject.shop.models"),
        ):
            examples = page.run()
        assert not examples.Export._meta.get_field("job").db_constraint


def test_backfill_continues_after_its_job_is_lost(open_recipe) -> None:
    shop = open_recipe("docs/recipes/backfill.md")
    shop.Customer.objects.bulk_create(shop.Customer() for _ in range(501))
    with transaction.atomic():
        shop.grant_points.func()
    Job.objects.get().delete()
    assert not shop.Backfill.objects.get().is_done
    shop.grant_points.enqueue()
    run_jobs(until_idle=True, raise_errors=True)
    assert shop.Customer.objects.filter(points=100).count() == 501
    assert shop.Backfill.objects.get().is_done


def test_slow_call_saves_its_answer(open_recipe) -> None:
    shop = open_recipe("docs/recipes/slow-api-calls.md", call_model=AsyncMock(return_value="Good"))
    shop.summarize.enqueue(shop.Review.objects.create(text="Very good").pk)
    run_jobs(raise_errors=True)
    assert shop.Review.objects.get().summary == "Good"
