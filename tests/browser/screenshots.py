"""Generate the screenshots for the README and the documentation from the sample incident.

Pytest collects this file only if it is named explicitly. `tox -e screenshots` runs it on the newest Django.

Install the Roboto font first. It replaces the system font, so that the images look alike on every machine.
"""

import math
import sys
from datetime import datetime
from io import BytesIO
from pathlib import Path
from random import Random
from types import ModuleType

import pytest
from django.db.models.functions import Now
from PIL import Image

from django_pgqueue import task
from django_pgqueue.admin.base import ReadOnlyAdmin
from django_pgqueue.models import Failure, Job, JobStats, Rejection, Worker
from django_pgqueue.monitoring.stats import Histogram
from tests.support.incident import BEHIND, DEAD, STUCK, SYNC, UNSERVED, Incident, minutes, seconds
from tests.support.known_tasks import define_task

from .checker import PageChecker

pytestmark = pytest.mark.browser
IMAGES = Path(__file__).parents[2] / "docs" / "images"
COLOURS = 256  # A palette halves the size of the files.
APP = "/admin/django_pgqueue/"


def declare_sample_task(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make `shop.tasks.charge_card` a task of the project, so that its job's page offers to run it again."""

    def charge_card(order: int, amount: str) -> None: ...

    charge_card.__module__, charge_card.__qualname__ = "shop.tasks", "charge_card"
    module = ModuleType("shop.tasks")
    vars(module)["charge_card"] = task(charge_card)
    monkeypatch.setitem(sys.modules, "shop.tasks", module)
    monkeypatch.setattr("django_pgqueue.tasks.registry._is_project_module", lambda name: True)
    for path in set(Job.objects.values_list("task", flat=True)) - {"shop.tasks.charge_card"}:
        define_task(monkeypatch, path)


def resolve_outages(at: datetime) -> None:
    """Reduce the sample incident to one backlog, a few failures and one rejected completion."""
    Job.objects.filter(queue=UNSERVED).delete()
    Job.objects.filter(queue=STUCK, lease_until__lt=at).delete()
    Job.objects.filter(queue=STUCK).update(last_attempted_at=at - minutes(4))
    Job.objects.filter(state="ready", run_after__lt=at - minutes(2.5)).delete()
    Job.objects.filter(task=SYNC, finished_at__lt=at - minutes(4)).delete()
    Worker.objects.filter(pk=DEAD).delete()


def simulate_hour_of_traffic(at: datetime) -> None:
    """Replace the backlogged queue's uniform statistics with varying throughput and growing wait times."""
    random = Random(1)
    JobStats.objects.filter(minute__lt=at - minutes(4)).update(failed=0)
    for age, stats in enumerate(JobStats.objects.filter(queue=BEHIND).order_by("-minute")[:61]):
        stats.done = round(85 + 25 * math.cos(age / 6) + random.uniform(-9, 9))
        stats.retried = random.randrange(12 if 33 < age < 42 else 3)
        stats.claimed = stats.done + stats.retried
        stats.wait_max = max(6, 135 - 10 * age, 50 - 8 * abs(age - 37)) + random.uniform(0, 12)
        waits = Histogram()
        for _ in range(stats.claimed):
            waits.add(random.uniform(0, stats.wait_max))
        stats.wait_seconds, stats.wait_histogram = waits.total, waits.counts
        stats.save()


def copy_varied_jobs_to_top_of_list(incident: Incident) -> int:
    """Copy jobs in different states and give them distinct arguments. Return the ID of the job that ran twice."""
    for lookup, kwargs in (
        ({"state": "done", "generation": 1}, {"email": "joan@example.com"}),
        ({"state": "failed", "task": SYNC}, {"sku": "TEA-204"}),
        ({"state": "running", "queue": STUCK}, {"supplier": "acme"}),
        ({"pk": incident.ran_twice}, {"order": 4711, "amount": "59.90"}),
        ({"state": "scheduled"}, {"cart": 918}),
        ({"state": "running", "queue": BEHIND}, {"email": "grace@example.com"}),
        ({"state": "ready"}, {"email": "ada@example.com"}),
    ):
        job = Job.objects.filter(**lookup).earliest("pk")
        original_id, job.pk, job.payload = job.pk, None, {"args": [], "kwargs": kwargs}
        job.save(force_insert=True)
        for model in (Failure, Rejection):
            model.objects.filter(job_id=original_id).update(job_id=job.pk)
        Job.objects.filter(pk=original_id).delete()
    return Rejection.objects.get().job_id


def test_take_screenshots(
    sample_incident: Incident, checker: PageChecker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Take the screenshots in light mode with the navigation sidebar closed."""
    declare_sample_task(monkeypatch)
    resolve_outages(sample_incident.at)
    simulate_hour_of_traffic(sample_incident.at)
    ran_twice = copy_varied_jobs_to_top_of_list(sample_incident)
    monkeypatch.setattr(ReadOnlyAdmin, "list_per_page", 7)
    checker.page.add_init_script("localStorage.setItem('django.admin.navSidebarIsOpen', 'false')")
    for name, address, height in (
        ("dashboard", APP, 950),
        ("jobs", f"{APP}job/", 875),
        ("job", f"{APP}job/{ran_twice}/change/", 1000),
    ):
        checker.page.set_viewport_size({"width": 1280, "height": height})
        # Renew the leases as a worker would, or they would expire on a slow machine.
        Job.objects.filter(state="running").update(lease_until=Now() + seconds(25))
        checker.open(address)
        checker.page.evaluate("document.documentElement.style.setProperty('--font-family-primary', 'Roboto')")
        image = Image.open(BytesIO(checker.page.screenshot(animations="disabled")))
        image.convert("RGB").quantize(COLOURS).save(IMAGES / f"{name}.png", optimize=True)
