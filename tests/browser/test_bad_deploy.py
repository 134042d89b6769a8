"""Stage an incident with a real worker, and answer each question within three clicks from the dashboard.

A deploy has made one task 30 times slower, another task leaks memory, and one customer has enqueued 12,000 jobs.
"""

from __future__ import annotations

import re
from collections import Counter
from datetime import timedelta
from io import StringIO
from typing import TYPE_CHECKING, Any

import pytest
from django.core.management import call_command
from django.db.models import F
from django.utils import timezone

from django_pgqueue.admin import JobAdmin
from django_pgqueue.models import Job, Schedule, Worker
from tests.support.harness import ProcessHarness
from tests.support.task_stats import BUSY, SLOW, record_slow_deploy

from . import deploy_tasks
from .checker import PageChecker
from .deploy_tasks import charge, close_books, export_orders, leak_memory

if TYPE_CHECKING:
    from playwright.sync_api import Locator

pytestmark = pytest.mark.browser
MAX_CLICKS = 3
FLOOD, JOBS_PER_NEIGHBOUR = 12_000, 150
NEIGHBOURS = (14, 42, 45, 400)


class Operator:
    """Follows links and submits forms, and fails if a question needs more than MAX_CLICKS of them."""

    def __init__(self, checker: PageChecker) -> None:
        self.checker, self.page = checker, checker.page
        self.clicks = 0

    def start_at_dashboard(self) -> None:
        self.checker.open("/admin/django_pgqueue/")
        self.clicks = 0

    def click(self, target: Locator) -> None:
        self.clicks += 1
        assert self.clicks <= MAX_CLICKS
        with self.page.expect_navigation():
            target.click()

    def follow(self, name: str, within: str = "#content") -> None:
        self.click(self.page.locator(within).get_by_role("link", name=name, exact=True).first)

    def open_section(self, name: str) -> None:
        self.follow(name, within=".pgqueue-navigation")

    def read(self, selector: str) -> list[str]:
        return [" ".join(text.split()) for text in self.page.locator(selector).all_inner_texts()]


@pytest.fixture
def bad_deploy(harness: ProcessHarness, settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Stage the incident."""
    options = {"TASK_MODULES": [deploy_tasks.__name__]}
    backend = settings.TASKS["default"]
    settings.TASKS = {"default": {**backend, "OPTIONS": {**backend["OPTIONS"], **options}}}
    monkeypatch.setattr(JobAdmin, "search_time_limit", timedelta(minutes=1))  # For a heavily loaded machine.
    monkeypatch.setattr("django_pgqueue.admin.jobs.actions.REQUEST_TIME_LIMIT", timedelta(minutes=1))
    record_slow_deploy()
    first = (timezone.now() - timedelta(days=6, hours=12)).replace(minute=0, second=0, microsecond=0)
    Schedule.objects.create(
        name="nightly",
        task=close_books.module_path,
        rule=f"0 {first.hour} * * *",
        catch_up="all",
        next_run_at=first,
    )
    harness.worker("--concurrency=8", "--lease=9", "--max-memory=500", settings={"tasks": options})
    runs = Job.objects.filter(task=close_books.module_path)
    harness.wait(lambda: runs.exclude(finished_at=None).count() == 7, harness.logs)
    month = timedelta(days=30)
    runs.update(**{name: F(name) - month for name in ("enqueued_at", "last_attempted_at", "finished_at")})
    call_command("pgqueue", "prune", stdout=StringIO())
    assert not runs.exists()
    export_orders.enqueue_many(frozendict(customer_id=4) if number % 2 else (4,) for number in range(FLOOD))
    export_orders.enqueue_many(NEIGHBOURS * JOBS_PER_NEIGHBOUR)
    leak_memory.enqueue(420)
    failed = charge.enqueue(4711, "EURO")
    harness.wait_state(int(failed.id), "failed")
    harness.wait(Worker.objects.filter(child_memory_mb__gte=400, running=5).exists, harness.logs)


@pytest.mark.nightly
def test_each_question_is_answered_within_three_clicks(bad_deploy: None, checker: PageChecker) -> None:
    operator = Operator(checker)
    for question in (
        find_slow_task_and_busiest_task,
        read_log_of_failed_job,
        find_flooding_customer,
        find_worker_with_high_memory,
        cancel_flood,  # This replaces a child process, possibly the one that has leaked.
        review_nightly_runs,
    ):
        operator.start_at_dashboard()
        question(operator)
    assert not checker.problems, "\n".join(checker.problems)


def find_slow_task_and_busiest_task(operator: Operator) -> None:
    operator.open_section("Tasks")
    *failing, slow, busiest = operator.read(".pgqueue-findings li")
    assert f"Failing {BUSY}: 10% of attempts failed" in failing
    assert re.match(rf"30. slower {SLOW}", slow)
    assert busiest.startswith(f"Most worker time {BUSY}")
    operator.follow(SLOW)
    assert "Duration" in operator.read(".pgqueue-chart h2")


def read_log_of_failed_job(operator: Operator) -> None:
    operator.follow("Failed")
    operator.click(operator.page.locator("#result_list tbody th a"))
    assert any("The gateway has no exchange rate for EURO" in text for text in operator.read("pre:visible"))


def find_flooding_customer(operator: Operator) -> None:
    operator.open_section("Limits")
    assert operator.read("tbody .field-limit_key")[0] == f"{export_orders.module_path}:customer-4"


def cancel_flood(operator: Operator) -> None:
    """The third click opens the confirmation. Selecting rows and confirming are the admin's usual steps."""
    page = operator.page
    operator.open_section("Jobs")
    page.fill("#searchbar", "customer_id=4")
    operator.click(page.get_by_role("button", name="Search"))
    page.check("#action-toggle")
    page.get_by_text("Select all").click()
    page.select_option("[name=action]", "cancel_jobs")
    operator.click(page.locator("[name=index]"))
    (text,) = operator.read(".pgqueue-confirmation")
    assert f"Cancel {FLOOD:,} jobs?" in text and "customer_id is exactly 4" in text
    with page.expect_navigation(timeout=60_000):
        page.get_by_role("button", name="Yes").click()
    untouched = Job.objects.unfinished().filter(task=export_orders.module_path, cancel_requested_at=None)
    assert Counter(untouched.values_list("limit_key", flat=True)) == {
        f"{export_orders.module_path}:customer-{customer}": JOBS_PER_NEIGHBOUR for customer in NEIGHBOURS
    }


def find_worker_with_high_memory(operator: Operator) -> None:
    operator.open_section("Workers")
    (row,) = operator.read("#result_list tbody tr")
    assert re.search(r"4\d\d of 500 MB", row) and "high memory" in row


def review_nightly_runs(operator: Operator) -> None:
    operator.open_section("Schedules")
    operator.follow("nightly")
    runs = [re.search(r"(done|failed) [\d.]+ m?s", row) for row in operator.read(".pgqueue-scroll tbody tr")]
    assert Counter(run and run[1] for run in runs) == {"done": 6, "failed": 1}
