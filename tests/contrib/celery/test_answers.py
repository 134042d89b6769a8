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
        site.run("from django_pgqueue import send_answer\nfrom mysite.waiting import *")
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
