"""A Celery task with `acks_late` can wait for an answer."""

from collections.abc import Iterator

import pytest

from .crashes import start_worker
from .harness import Site, open_new_site

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory, template: str) -> Iterator[Site]:
    with open_new_site(tmp_path_factory, template, "CELERY_IMPORTS = ['mysite.waiting']") as site:
        start_worker(site, pool="processes", wait=False)
        site.run("from django_pgqueue import operations, send_answer\nfrom mysite.waiting import *")
        yield site


def test_autoretry_ignores_a_wait_and_a_retry_keeps_the_answer(shop: Site, key: str) -> None:
    shop.run("approve.apply_async([key], task_id=key).id", key=key)
    shop.wait_until(lambda: [job.state for job in shop.jobs(key)] == ["scheduled"], "the job is waiting")
    shop.run("send_answer(key, 'yes')", key=key)
    assert shop.wait_for_result(key) == ("SUCCESS", "yes")
    assert shop.events(key) == ["yes after 0 retries", "yes after 1 retries"]


def test_wait_without_acks_late_is_refused(shop: Site, key: str) -> None:
    state, error = shop.call("approve_without_acks_late.delay(key)", key=key)
    assert state == "FAILURE" and "without acks_late" in str(error)


@pytest.mark.parametrize(("is_valid", "message"), [(True, "No answer arrived"), (False, "must be a str")])
def test_autoretry_repeats_neither_a_timeout_nor_a_mistake(shop: Site, key: str, is_valid, message) -> None:
    state, error = shop.call(
        "give_up.apply_async([key, answer_key], task_id=key)", key=key, answer_key=key if is_valid else ""
    )
    assert state == "FAILURE" and message in str(error)
    assert [job.state for job in shop.wait_for_jobs(key)] == ["failed"]
    assert shop.events(key) == ["run 0"]


def test_manual_retry_after_a_timeout_takes_the_late_answer(shop: Site, key: str) -> None:
    shop.run("give_up.apply_async([key, key], task_id=key).id", key=key)
    (job,) = shop.wait_for_jobs(key)
    assert shop.run("send_answer(key, 'late'), bool(operations.retry(job))", key=key, job=job.id)[1]
    assert [job.state for job in shop.wait_for_jobs(key)] == ["done"]
    assert shop.wait_for_result(key) == ("SUCCESS", "late")


def test_task_can_retry_with_other_arguments_after_a_timeout(shop: Site, key: str) -> None:
    shop.run("send_answer(key + '-2', 'yes')", key=key)
    assert shop.call("ask_again.delay(key)", key=key) == ("SUCCESS", "yes")


def wait_for_last_retry(shop: Site, key: str) -> list[int]:
    states = ["done", "done", "scheduled"]
    shop.wait_until(lambda: [job.state for job in shop.jobs(key)] == states, "the retry is scheduled")
    return [job.id for job in shop.jobs(key)]


def test_retry_keeps_the_answer_after_the_earlier_jobs_are_deleted(shop: Site, key: str) -> None:
    shop.run("send_answer(key, 'yes')", key=key)
    shop.run("approve_later.apply_async([key], {'receives_first': True}, task_id=key).id", key=key)
    *earlier, last = wait_for_last_retry(shop, key)
    shop.run("bool(operations.delete(ids)), bool(operations.run_now(last))", ids=earlier, last=last)
    assert shop.wait_for_result(key) == ("SUCCESS", "yes")


@pytest.mark.parametrize(("hours", "state"), [(2, "SUCCESS"), (5, "FAILURE")])
def test_early_answer_counts_from_the_first_job(shop: Site, key: str, hours: int, state: str) -> None:
    source = "approve_later.apply_async([key], {'receives_first': False}, task_id=key, countdown=600).id"
    shop.run(source, key=key)
    shop.run("send_answer(key, 'yes')", key=key)
    (first,) = shop.jobs(key)
    shop.sql("UPDATE django_pgqueue_job SET enqueued_at = now() - interval '3 hours' WHERE id = %s", first.id)
    shop.sql(
        "UPDATE django_pgqueue_answer SET created_at = now() - %s * interval '1 hour' WHERE key = %s",
        hours,
        key,
    )
    shop.run("bool(operations.run_now(job))", job=first.id)
    *earlier, last = wait_for_last_retry(shop, key)
    shop.run("bool(operations.delete(ids)), bool(operations.run_now(last))", ids=earlier, last=last)
    assert shop.wait_for_result(key)[0] == state


@pytest.mark.parametrize(("is_valid", "state"), [(True, "scheduled"), (False, "failed")])
def test_own_retry_swallows_neither_a_wait_nor_a_mistake(shop: Site, key: str, is_valid, state) -> None:
    shop.run("retry_anything.apply_async([asked], task_id=key).id", key=key, asked=key if is_valid else "")
    shop.wait_until(lambda: shop.jobs(key)[0].state not in ("ready", "running"), "the job has run")
    assert [job.state for job in shop.jobs(key)] == [state]
