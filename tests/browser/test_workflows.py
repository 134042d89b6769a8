"""Follow a failed workflow to its compensation in a browser."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from django.db import connections

from django_pgqueue import chain, task
from django_pgqueue.testing import run_jobs

from .checker import PageChecker
from .test_pages import FIND_BROKEN_WORDS_JS

pytestmark = pytest.mark.browser


@task
def reserve_stock_for_subscription_order(order_id: int) -> None: ...


@task(max_attempts=1)
def charge(order_id: int) -> None:
    if order_id == 2:
        raise ValueError("card declined")


@task
def release_stock(order_id: int) -> None: ...


def enqueue_order(order_id: int) -> int:
    steps = chain(reserve_stock_for_subscription_order.s(order_id), charge.s(order_id))
    return steps.enqueue(on_failure=release_stock.s(order_id)).workflow_id


@pytest.fixture
def failed_id(transactional_db: None) -> int:
    enqueue_order(1)
    workflow_id = enqueue_order(2)
    with ThreadPoolExecutor(1) as executor:  # Playwright runs an event loop in this thread.
        executor.submit(run_jobs, until_idle=True, raise_errors=False).result()
        executor.submit(connections.close_all).result()
    enqueue_order(3)
    return workflow_id


def test_failed_order_is_followed_to_its_compensation_on_a_phone(
    failed_id: int, checker: PageChecker
) -> None:
    page = checker.page
    checker.open("/admin/django_pgqueue/job/")
    page.get_by_role("link", name="Workflows").click()
    checker.check_page()
    page.set_viewport_size({"width": 390, "height": 800})
    assert page.locator(".pgqueue-scroll").evaluate("table => table.scrollWidth <= table.clientWidth")
    assert page.locator("#content").evaluate(FIND_BROKEN_WORDS_JS) == []
    page.get_by_role("link", name="Failed", exact=True).click()
    page.get_by_role("link", name=f"#{failed_id}").click()
    page.locator("p", has_text="Its on_failure step").get_by_role("link").first.click()
    assert "release_stock" in page.title()
    checker.check_page()
    page.get_by_role("link", name=f"#{failed_id}").click()
    assert "card declined" in page.locator("#result_list").inner_text()
    assert not checker.problems, "\n".join(checker.problems)
