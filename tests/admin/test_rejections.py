"""Tests for displaying rejected completions in the admin."""

import re
from collections.abc import Callable
from datetime import timedelta

from django.test import Client
from django.utils import timezone

from django_pgqueue.models import Job, Rejection
from django_pgqueue.text.formatting import format_timestamp
from tests.admin.helpers import get_page_text, get_row_cells
from tests.admin.paths import JOBS

BASE = "/admin/django_pgqueue/"
MakeJob = Callable[..., Job]


def test_rejected_completions_are_counted_and_linked(superuser_client: Client, make_job: MakeJob) -> None:
    job, other = make_job("done"), make_job("done")
    for action in ("complete", "fail", "renew", "fence"):
        Rejection.objects.create(
            job_id=job.pk, generation=1, action=action, verdict="superseded", worker=action
        )
    Rejection.objects.create(
        job_id=other.pk, generation=1, action="complete", verdict="superseded", worker="other"
    )
    page = superuser_client.get(JOBS)
    assert get_row_cells(page, job)["rejected_completions"] == "2"
    assert "3 rejected completions in the last 24 hours" in get_page_text(page)
    link = re.search(rf'class="pgqueue-count" href="([^"]+job={job.pk}[^"]*)"', page.content.decode())
    assert link is not None
    listed = superuser_client.get(link[1].replace("&amp;", "&"))
    assert {row.worker for row in listed.context["cl"].result_list} == {"complete", "fail"}


def test_old_rejected_writes_are_not_counted_as_recent(superuser_client: Client, make_job: MakeJob) -> None:
    Rejection.objects.create(
        job_id=1,
        generation=1,
        action="complete",
        verdict="superseded",
        created_at=timezone.now() - timedelta(hours=25),
    )
    assert "0 rejected completions in the last 24 hours" in get_page_text(superuser_client.get(JOBS))


def test_admin_distinguishes_two_claims_given_the_same_number_after_failover(
    superuser_client: Client, make_job: MakeJob
) -> None:
    """If a failover loses a claim, two claims share a generation and differ only in their timestamps."""
    job = make_job("done", generation=1)
    early, late = timezone.now() - timedelta(hours=2), timezone.now() - timedelta(hours=1)
    rejection = Rejection.objects.create(
        job_id=job.pk,
        generation=1,
        current_generation=1,
        claimed_at=early,
        seen_claimed_at=late,
        action="complete",
        verdict="superseded",
        worker="lost",
    )
    assert "1 (also used by a newer claim)" in get_page_text(superuser_client.get(f"{BASE}rejection/"))
    page = get_page_text(superuser_client.get(f"{BASE}rejection/{rejection.pk}/change/"))
    assert f"Claimed at {format_timestamp(rejection.claimed_at)}" in page
    assert f"Claim time at rejection {format_timestamp(late)}" in page
    assert (
        "a newer claim had the same generation, which can happen after a database failover or restore"
        in get_page_text(superuser_client.get(f"{JOBS}{job.pk}/change/"))
    )
