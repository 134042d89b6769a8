"""What a job's page says of its flow: what it needs, what needs it, and why it is blocked or was cancelled."""

from __future__ import annotations

from typing import Any

import pytest
from django.test import Client

from django_pgqueue import chain, consumer, group, operations, task
from django_pgqueue.models import Job
from django_pgqueue.monitoring import explain
from tests.admin.reading import queries_of, text_of
from tests.support.tools import claim_one

pytestmark = pytest.mark.django_db(transaction=True)


@task
def fetch(number: int = 0) -> int:
    """Return a number."""
    return number


@task(max_attempts=1)
def report() -> None:
    """Do nothing."""


@task(limit="key", concurrency=1)
def limited() -> None:
    """Do nothing."""


def address(result: Any) -> str:
    return f"/admin/django_pgqueue/job/{result.id}/change/"


def sides(client: Client, result: Any) -> dict[str, list[tuple[int, str]]]:
    """Return the ids and states that the page shows under each title."""
    found = client.get(address(result)).context["dependency_groups"]
    return {side.title: [(job.job_id, job.state) for job in side.visible_jobs] for side in found}


def test_the_page_lists_what_a_job_waits_for_and_what_waits_for_it(boss: Client) -> None:
    first, second, last = (result for result in chain(fetch.s(), fetch.s(), report.s()).enqueue())
    assert sides(boss, first) == {"Prerequisite of": [(int(second.id), "blocked")]}
    assert sides(boss, second) == {
        "Prerequisites": [(int(first.id), "ready")],
        "Prerequisite of": [(int(last.id), "blocked")],
    }
    page = boss.get(address(second))
    assert f"blocked: waiting for job {first.id} ready" in text_of(page)
    for other in (first, last):
        assert f'<a href="{address(other)}">{other.id}</a>' in page.content.decode()
    assert fetch.module_path in text_of(page)
    assert consumer.complete(claim_one()) is not None
    assert "blocked:" not in text_of(boss.get(address(second)))
    assert sides(boss, second)["Prerequisites"] == [(int(first.id), "done")]  # also once it could begin


def test_a_job_of_a_wide_group_shows_some_and_counts_the_others(
    boss: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    results = group(fetch.s(n) for n in range(25)).then(report.s()).enqueue()
    consumer.complete(claim_one())
    operations.cancel(results[24])
    page = boss.get(address(results.last))
    assert "and 5 more" in text_of(page)
    shown = sides(boss, results.last)["Prerequisites"]
    assert shown[0] == (int(results[24].id), "cancelled")  # what went wrong comes first
    assert int(results[0].id) not in dict(shown)  # and what is done last
    monkeypatch.setattr(explain, "MAX_FETCHED_RELATED_JOBS", 22)
    assert "and over 2 more" in text_of(boss.get(address(results.last)))


@pytest.mark.parametrize("how", ["cancelled", "deleted", "failed"])
def test_a_cancelled_job_names_the_one_that_it_needs(how: str, boss: Client) -> None:
    first, last = chain(report.s(), fetch.s()).enqueue()
    if how == "failed":
        consumer.fail(claim_one(), ValueError("no"))
    else:
        (operations.cancel if how == "cancelled" else operations.delete)(first)
    page = boss.get(address(last))
    said = f"({how})" if how == "deleted" else how
    assert f"cancelled: it depends on job {first.id} {said}" in text_of(page)
    assert (f'<a href="{address(first)}">' in page.content.decode()) == (how != "deleted")
    assert "A prerequisite did not succeed" in text_of(page)


def test_a_step_that_a_person_has_cancelled_blames_nobody(boss: Client) -> None:
    _, last = chain(fetch.s(), report.s()).enqueue()
    operations.cancel(last)
    assert "cancelled: " not in text_of(boss.get(address(last)))


def test_a_step_with_a_limit_waits_for_its_prerequisite_first_and_for_the_limit_then(boss: Client) -> None:
    first, last = chain(fetch.s(), limited.s()).enqueue()
    assert f"blocked: waiting for job {first.id}" in text_of(boss.get(address(last)))
    consumer.complete(claim_one())
    assert "blocked: no worker has processed limit" in text_of(boss.get(address(last)))


def test_a_step_that_a_crash_has_left_is_said_to_go_on_soon(boss: Client) -> None:
    first, last = chain(fetch.s(), report.s()).enqueue()
    Job.objects.filter(pk=int(first.id)).update(state="done")
    assert "blocked: waiting for a worker to recheck its prerequisites" in text_of(boss.get(address(last)))


def test_a_flow_costs_the_page_two_queries_for_each_side_and_a_job_outside_of_one_none(boss: Client) -> None:
    alone, (first, middle, _) = fetch.enqueue(), chain(fetch.s(), fetch.s(), report.s()).enqueue()
    assert sides(boss, alone) == {}
    plain = queries_of(boss, address(alone))
    assert len(queries_of(boss, address(first))) == len(plain) + 2
    assert len(queries_of(boss, address(middle))) == len(plain) + 4
