"""Tests for the timeline on the job detail page."""

import re
from collections.abc import Callable
from datetime import timedelta
from typing import Any

from django.test import Client
from django.utils import timezone

from django_pgqueue import operations
from django_pgqueue.constants import EventKind
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.models import Failure, Job, Rejection
from django_pgqueue.text.formatting import format_timestamp
from testproject import consumer
from tests.admin.helpers import get_page_html
from tests.admin.paths import JOBS
from tests.support.jobs import claim_one, expire_and_reclaim, new_job, save_outcome_batch

MakeJob = Callable[..., Job]


def get_timeline_titles(page: Any) -> list[str]:
    """Return the timeline's entries without their times."""
    return [event.title for event in page.context["timeline"]]


def test_timeline_lists_job_history_in_chronological_order(
    superuser_client: Client, make_job: MakeJob
) -> None:
    start = timezone.now() - timedelta(minutes=10)

    def after(seconds: float) -> Any:
        return start + timedelta(seconds=seconds)

    job = make_job(
        "done",
        enqueued_at=start,
        run_after=start,
        started_at=after(1),
        last_attempted_at=after(65),
        finished_at=after(70),
        generation=3,
        attempts=3,
        worker_ids=["box-1:1", "box-2:2", "box-3:3"],
    )
    Failure.objects.create(
        job=job,
        generation=1,
        kind="error",
        worker="box-1:1",
        created_at=after(5),
        exception_class="builtins.ValueError",
        message="no such order",
        traceback="Traceback (most recent call last): ...",
    )
    Failure.objects.create(
        job=job,
        generation=2,
        kind="lease_expired",
        worker="box-2:2",
        created_at=after(65),
        lease_expired_at=after(50),
        message="The lease expired; the job was claimed again.",
    )
    Rejection.objects.create(
        job_id=job.pk,
        generation=2,
        current_generation=3,
        action="complete",
        verdict="superseded",
        worker="box-2:2",
        created_at=after(265),
        late_by=timedelta(seconds=200),
    )
    page = superuser_client.get(f"{JOBS}{job.pk}/change/")
    assert get_timeline_titles(page) == [
        "Enqueued",
        "Claimed as generation 1",
        "Generation 1 failed: error",
        "Claimed as generation 2",
        "Generation 2 failed: lease expired",
        "Claimed as generation 3",
        "Finished as done",
        "Rejected: complete by generation 2, superseded",
    ]
    html = get_page_html(page)
    assert "the job was at generation 3, 3\xa0min 20\xa0s after the job was claimed again" in html
    assert "was rejected 3\xa0min 20\xa0s after the job was claimed again" in html
    assert "3\xa0min 35\xa0s" not in html  # The same delay, measured from the lease's expiry.
    assert "builtins.ValueError: no such order" in html
    assert f"the job was claimed again. Lease expiry: {format_timestamp(after(50))}." in html
    assert re.search(r"<details><summary>Traceback</summary><pre[^>]*>Traceback \(most recent", html)
    assert html.count("time not recorded") == 1  # The time of the second claim is not stored.


def test_timeline_shows_when_job_was_claimed_again_after_lease_expiry(
    superuser_client: Client, make_job: MakeJob
) -> None:
    now = timezone.now()
    job = make_job("running", generation=3, attempts=3, worker_ids=["a", "b", "c"], last_attempted_at=now)
    at = now - timedelta(seconds=60)
    Failure.objects.create(job=job, generation=1, kind="lease_expired", created_at=at)
    page = superuser_client.get(f"{JOBS}{job.pk}/change/")
    (claim,) = [event for event in page.context["timeline"] if event.title == "Claimed as generation 2"]
    assert claim.at == at


def test_timeline_interleaves_events_with_claims(superuser_client: Client) -> None:
    """A claim without a recorded time is listed after the event that made the job ready."""
    job_id = new_job()
    stopped = AttemptOutcome.released(
        claim_one("box-1"), started=True, note="still running at the shutdown timeout"
    )
    save_outcome_batch([stopped])
    consumer.release(claim_one("box-2"), delay=timedelta(hours=1))
    operations.run_now(job_id, by="anna")
    consumer.fail(claim_one("box-3"), ValueError("wrong"))
    operations.retry(job_id, by="ben")
    consumer.complete(claim_one("box-4"))
    operations.retry(job_id, by="cleo", include_done=True)
    lease = claim_one("box-5")
    operations.cancel(job_id, by="dora")
    consumer.release(lease)
    page = superuser_client.get(f"{JOBS}{job_id}/change/")
    assert get_timeline_titles(page) == [
        "Enqueued",
        "Claimed as generation 1",
        "Released, generation 1",
        "Claimed as generation 2",
        "Snoozed, generation 2",
        "Run now, generation 2",
        "Claimed as generation 3",
        "Generation 3 failed: error",
        "Retried, generation 3",
        "Claimed as generation 4",
        "Retried, generation 4",
        "Claimed as generation 5",
        "Cancellation requested, generation 5",
        "Finished as cancelled",
    ]
    html = get_page_html(page)
    for text in ("still running at the shutdown timeout", "for 1:00:00", "anna", "ben", "cleo", "dora"):
        assert text in html


def test_cancellation_of_waiting_job_appears_once_in_timeline(superuser_client: Client) -> None:
    job_id = new_job()
    operations.cancel(job_id, by="anna")
    page = superuser_client.get(f"{JOBS}{job_id}/change/")
    assert get_timeline_titles(page) == [
        "Enqueued",
        "Cancellation requested, generation 0",
        "Finished as cancelled",
    ]
    assert "cancelled immediately" in get_page_html(page)


def test_timeline_shows_unknown_task_with_import_error(superuser_client: Client) -> None:
    job_id = new_job()
    reason = "ModuleNotFoundError: No module named 'shop.new'"
    save_outcome_batch(
        [AttemptOutcome.postponed(claim_one("A"), timedelta(seconds=1), reason, EventKind.UNKNOWN_TASK)]
    )
    page = superuser_client.get(f"{JOBS}{job_id}/change/")
    assert "No matching task, generation 1" in get_timeline_titles(page)
    assert "No module named" in get_page_html(page)


def test_job_with_reused_id_does_not_inherit_history(superuser_client: Client) -> None:
    """Events and rejections outlive their job, and TRUNCATE ... RESTART IDENTITY reuses job IDs."""
    job = new_job()
    operations.cancel(job, by="anna")
    operations.retry(job, by="anna")
    old = claim_one("A")
    expire_and_reclaim(old)
    consumer.complete(old)
    assert len(get_timeline_titles(superuser_client.get(f"{JOBS}{job}/change/"))) > 5
    Job.objects.all().delete()
    Job.objects.create(pk=job, task="another")
    assert get_timeline_titles(superuser_client.get(f"{JOBS}{job}/change/")) == ["Enqueued"]
    (listed,) = superuser_client.get(JOBS).context["cl"].result_list
    assert listed.rejected_completions == 0


def test_repeated_failures_are_not_retold_and_a_bare_traceback_is_omitted(superuser_client: Client) -> None:
    job_id = new_job(max_attempts=4)
    for delay in (timedelta(0), timedelta(0), timedelta(0), None):
        consumer.fail(claim_one(), ValueError("no such order"), delay=delay)
    page = superuser_client.get(f"{JOBS}{job_id}/change/")
    assert not page.context["attempt_summary"]
    assert page.text.count("no such order") == 5  # The last error, and each entry of the timeline.
    page = superuser_client.get(f"/admin/django_pgqueue/failure/{Failure.objects.latest('pk').pk}/change/")
    assert page.text.count("no such order") == 1
