"""Tests that a figure leads to the rows that it counts, and that a list says when it is cut."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.test import Client
from django.utils import timezone

from django_pgqueue.admin import dashboard, failure_groups
from django_pgqueue.models import Failure, Job, Rejection, Worker
from tests.admin.factories import create_failure
from tests.admin.helpers import Staff, get_page_text
from tests.admin.paths import FAILURES, GROUPS
from tests.support.task_stats import SLOW, record_attempts

APP = "/admin/django_pgqueue/"
TASKS = f"{APP}taskstats/"
MakeJob = Callable[..., Job]


def get_listed(client: Client, url: str) -> list[Any]:
    return list(client.get(url).context["cl"].result_list)


def get_rows(client: Client, url: str) -> list[failure_groups.FailureGroupRow]:
    return list(client.get(url).context["rows"])


def reject(job_id: int, *, hours_ago: int = 0) -> Rejection:
    created_at = timezone.now() - timedelta(hours=hours_ago)
    return Rejection.objects.create(
        job_id=job_id, generation=1, action="complete", verdict="superseded", created_at=created_at
    )


def test_rejected_completions_lead_to_those_of_the_last_hour(superuser_client: Client) -> None:
    reject(1, hours_ago=2)
    recent = reject(2)
    figures = superuser_client.get(APP).context["dashboard"]["figures"]
    (card,) = (each for each in figures if each.label == "Rejected completions")
    assert (card.value, get_listed(superuser_client, card.url)) == ("1", [recent])


def test_rejection_alert_leads_to_its_queue(superuser_client: Client, make_job: MakeJob) -> None:
    job = make_job("done", queue="mail")
    reject(job.pk, hours_ago=2)
    reject(make_job("done", queue="other").pk)
    expected = {reject(job.pk), reject(job.pk + 100)}  # The second job was deleted.
    record_attempts(SLOW, [1], seconds=1, queue="mail", rejected=2)
    (alert,) = superuser_client.get(APP).context["dashboard"]["problems"]
    assert set(get_listed(superuser_client, alert.url)) == expected


def test_rejection_alert_counts_the_rows_that_it_leads_to(
    superuser_client: Client, make_job: MakeJob
) -> None:
    job = make_job("done", queue="mail")
    reject(job.pk, hours_ago=2)
    reject(make_job("done", queue="other").pk)
    Rejection.objects.filter(pk=reject(job.pk).pk).update(action="renew")
    reject(job.pk)
    record_attempts(SLOW, [1], seconds=1, queue="mail", rejected=1)
    for _ in range(2):  # The queue of a deleted job is unknown, so its rejections are listed for every queue.
        (alert,) = superuser_client.get(APP).context["dashboard"]["problems"]
        assert (
            alert.problem.text
            == "Queue mail: 1 attempt lost its lease in the last hour, causing 2 rejections"
        )
        assert len(get_listed(superuser_client, alert.url)) == 2
        Job.objects.filter(pk=job.pk).delete()


def test_alert_leads_to_all_the_stopped_workers(superuser_client: Client) -> None:
    seen_at = timezone.now() - timedelta(minutes=8)
    for name, url in (("a", f"{APP}worker/a/change/"), ("b", f"{APP}worker/")):
        Worker.objects.create(id=name, host="h", pid=1, concurrency=1, seen_at=seen_at)
        (alert,) = superuser_client.get(APP).context["dashboard"]["problems"]
        assert alert.url == url


def test_history_lists_find_a_job_id_with_a_hash(superuser_client: Client, make_job: MakeJob) -> None:
    job, other = make_job("failed"), make_job("failed")
    reject(other.pk)
    create_failure(other)
    for model, row in (("rejection", reject(job.pk)), ("failure", create_failure(job))):
        assert get_listed(superuser_client, f"{APP}{model}/?q=%23{job.pk}") == [row]


def test_each_cause_of_a_task_leads_to_its_own_failures(superuser_client: Client, make_job: MakeJob) -> None:
    job = make_job("failed")
    causes = [("KeyError", "error", 13), ("KeyError", "timeout", 12), ("", "timeout", 11)]
    for exception, kind, count in causes:
        for _ in range(count):
            create_failure(job, exception, kind=kind)
    for _ in range(14):  # This cause has no alert, because its job has since succeeded.
        create_failure(make_job("done"), "Resolved", created_at=timezone.now() - timedelta(minutes=5))
    for _ in range(10):
        create_failure(job, "KeyError", task="")
    data = superuser_client.get(APP).context["dashboard"]
    assert len({alert.key for alert in data["problems"]}) == 4
    urls = [alert.url for alert in data["problems"]] + [url for _group, url in data["failures"]]
    for url, count in zip(urls, [13, 12, 11, 10, 14, 13, 12, 11, 10], strict=True):
        (row,) = get_rows(superuser_client, url)
        assert row.group.count == len(get_listed(superuser_client, row.url)) == count


def test_tasks_count_failures_and_keep_the_period(
    superuser_client: Client, make_staff_client: Staff, make_job: MakeJob
) -> None:
    record_attempts(SLOW, [300], seconds=1, done=7, retried=2, failed=1)
    for task in (SLOW, SLOW, SLOW, "other"):
        create_failure(make_job("failed", task=task), created_at=timezone.now() - timedelta(hours=5))
    page = superuser_client.get(f"{TASKS}?period=day")
    assert "3 failures 30%" in get_page_text(page)
    row = page.context["rows"][0]
    links = {text: url for url, text in superuser_client.get(row.url).context["links"]}
    for url in (row.failures_url, links["Failures"]):
        assert [each.group.count for each in get_rows(superuser_client, url)] == [3]
    assert "failure/" not in make_staff_client("view_job").get(f"{TASKS}?period=day").text


def test_tasks_say_why_there_is_no_enqueue_link(superuser_client: Client, make_staff_client: Staff) -> None:
    record_attempts(SLOW, [1], seconds=1)
    for url in (TASKS, f"{TASKS}task/?task={SLOW}"):
        text = get_page_text(superuser_client.get(url))
        assert f"{SLOW} cannot be enqueued here, because this process has not discovered" in text
        assert "permission" not in text
        assert "You do not have permission to enqueue" in get_page_text(
            make_staff_client("view_job").get(url)
        )


def test_queue_filter_applies_to_groups_their_links_and_their_retry(
    superuser_client: Client, make_job: MakeJob
) -> None:
    mail, other = make_job("failed", queue="mail"), make_job("failed", queue="other")
    failure = create_failure(mail)
    create_failure(other)
    page = superuser_client.get(f"{GROUPS}?queue=mail&task=&state=failed")
    (row,) = page.context["rows"]
    assert (row.group.count, row.failed) == (1, 1)
    assert "Queue: mail" in get_page_text(page)
    assert "Queue: mail" in get_page_text(superuser_client.post(row.retry_url))
    for url in (row.url, page.context["list_url"]):
        assert get_listed(superuser_client, url) == [failure]
    superuser_client.post(row.retry_url, {"post": "yes"})
    assert list(Job.objects.filter(state="ready")) == [mail]


def test_group_by_cause_keeps_the_lists_filters_or_is_not_offered(
    superuser_client: Client, make_job: MakeJob
) -> None:
    job = make_job("failed", queue="mail")
    create_failure(job, "Old", created_at=timezone.now() - timedelta(days=10))
    create_failure(job, "Slow", kind="timeout")
    create_failure(make_job("failed"), "Other")
    for query, causes in {
        "": {"Old", "Slow", "Other"},
        "over=24h": {"Slow", "Other"},
        "kind=timeout": {"Slow"},
        "kind=cancelled": set(),
        "queue=mail&kind=error": {"Old"},
    }.items():
        url = superuser_client.get(f"{FAILURES}?{query}").context["groups_url"]
        assert {row.group.cause for row in get_rows(superuser_client, url)} == causes, query
    for query in ("q=Old", f"job={job.pk}", "worker=w"):
        assert "Group by cause" not in superuser_client.get(f"{FAILURES}?{query}").text


def test_all_of_110_groups_are_reachable(superuser_client: Client, make_job: MakeJob) -> None:
    job, tasks = make_job("failed"), [f"shop.t{number}" for number in range(110)]
    Failure.objects.bulk_create(Failure(job=job, generation=1, kind="error", task=task) for task in tasks)
    first = superuser_client.get(GROUPS)
    second = superuser_client.get(first.context["next_url"])
    assert "Causes 1 to 100 are listed" in get_page_text(first)
    assert "Causes 101 to 110 are listed" in get_page_text(second)
    assert [row.group.task for page in (first, second) for row in page.context["rows"]] == tasks[::-1]
    assert second.context["previous_url"] and not second.context["next_url"]
    assert [row.group.task for row in get_rows(superuser_client, f"{GROUPS}?task=shop.t0")] == ["shop.t0"]
    for page in ("3", "9" * 18, "x"):
        assert superuser_client.get(GROUPS, {"p": page}, follow=True).context["first_group"] == 1
    assert "The 20 most frequent causes are listed. All causes" in get_page_text(superuser_client.get(APP))


@pytest.mark.parametrize(("wanted", "newer", "counts"), [(1, 5, [1]), (3, 5, [2, 1]), (1, 25, [0, 1])])
def test_filters_apply_before_the_limit_of_failures_within_a_bounded_scan(
    superuser_client: Client,
    make_job: MakeJob,
    monkeypatch: pytest.MonkeyPatch,
    wanted: int,
    newer: int,
    counts: list[int],
) -> None:
    monkeypatch.setattr(failure_groups, "MAX_GROUPED_FAILURES", 2)
    for exception in ["Wanted"] * wanted + ["Other"] * newer:
        create_failure(make_job("failed"), exception)
    url, found = f"{GROUPS}?exception_class=Wanted", []
    while url:
        context = superuser_client.get(url).context
        found.append(sum(row.failed for row in context["rows"]))
        url = context["older_url"]
    assert found == counts


def test_filter_with_a_nul_character_is_a_bad_request(superuser_client: Client) -> None:
    assert superuser_client.get(f"{GROUPS}?queue=%00").status_code == 400


def test_cut_lists_of_workers_and_findings_have_a_note(
    superuser_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dashboard, "MAX_LISTED_WORKERS", 1)
    Worker.objects.create(id="w", host="h", pid=1, concurrency=1)
    assert "Only the first 1 are listed." in get_page_text(superuser_client.get(APP))
    for number in range(4):
        assert "More tasks are failing" not in superuser_client.get(TASKS).text
        record_attempts(f"{SLOW}{number}", [1], seconds=1, done=0, failed=10)
    assert "More tasks are failing" in superuser_client.get(TASKS).text
