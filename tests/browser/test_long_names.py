"""Tests that long names without spaces stay on a phone's screen."""

import pytest
from django.db.models.functions import Now

from django_pgqueue import operations
from django_pgqueue.models import Failure, Job, LimitState, Queue, Schedule, Worker
from tests.support.task_stats import record_attempts

from .checker import PageChecker
from .pages import find_confirmation_forms, get_page_urls

pytestmark = pytest.mark.browser
NAME = "ProvisionedThroughputExceededForThisSubscriptionException"
TASK, APP = f"shop.tasks.{NAME}", "/admin/django_pgqueue/"


@pytest.fixture(autouse=True)
def long_names(checker: PageChecker) -> None:
    checker.page.set_viewport_size({"width": 390, "height": 800})
    job = Job.objects.create(task=TASK, queue=NAME, limit_key=NAME, state="failed", finished_at=Now())
    Failure.objects.bulk_create(
        Failure(job=job, generation=1, kind="error", task=TASK, exception_class=f"aws.{NAME}", message=NAME)
        for _ in range(10)
    )
    Job.objects.create(task=TASK, queue=NAME)
    record_attempts(TASK, [1], seconds=1, queue=NAME)


def check_width(checker: PageChecker) -> None:
    if (width := checker.page.evaluate("document.documentElement.scrollWidth")) > 390:
        checker.problems.append(f"{checker.page.url} ({checker.page.title()[:30]}) is {width} pixels wide")


def test_retry_of_a_failure_group_fits(checker: PageChecker) -> None:
    for url in (APP, f"{APP}taskstats/task/?task={TASK}", f"{APP}failure/groups/?exception_class=aws.{NAME}"):
        checker.open(url)
        check_width(checker)
    with checker.page.expect_navigation():
        checker.page.get_by_role("button", name="Retry").click()
    assert NAME in checker.page.locator(".pgqueue-confirmation p").first.inner_text()
    check_width(checker)
    assert checker.problems == []


@pytest.mark.nightly
@pytest.mark.parametrize("model", [Job, Failure, Queue, LimitState, Schedule, Worker])
def test_pages_and_confirmations_fit(checker: PageChecker, superuser_client, model) -> None:
    operations.pause_queue(NAME, by=NAME)
    LimitState.objects.create(key=NAME, concurrency=1, concurrency_override=2)
    Schedule.objects.create(name=NAME, task=TASK, rule="0 3 * * *")
    Worker.objects.create(id=NAME, host=NAME, pid=1, concurrency=1, queues=[NAME])
    row = model.objects.latest("pk").pk
    for url in get_page_urls(model, row, superuser_client):
        checker.open(url)
        check_width(checker)
    for url, fields in find_confirmation_forms(model, row, superuser_client):
        checker.open(APP)
        checker.send(url, fields)
        check_width(checker)
    assert not checker.problems, "\n".join(checker.problems)
