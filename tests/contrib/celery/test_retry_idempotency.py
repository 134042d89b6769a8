"""A Celery retry with unchanged arguments keeps the idempotency key and the values of `once()`."""

from collections.abc import Iterator

import pytest

from .crashes import start_worker, wait_until_idle
from .harness import Site, open_new_site

pytestmark = pytest.mark.slow

SETTINGS = "CELERY_IMPORTS = ['mysite.charging']; CELERY_ACCEPT_CONTENT = ['json', 'pickle']"


@pytest.fixture(scope="module", params=["processes", pytest.param("threads", marks=pytest.mark.nightly)])
def shop(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, template: str
) -> Iterator[Site]:
    with open_new_site(tmp_path_factory, template, SETTINGS) as site:
        start_worker(site, pool=request.param, wait=False)
        site.run("from mysite.charging import Basket, automatic, manual")
        yield site


def count_charges_and_keys(site: Site, key: str) -> tuple[int, int]:
    """Wait for two starts of a task, and return the numbers of its charges and of its different keys."""
    site.wait_until(lambda: site.events(key).count("started") == 2, "the task has started twice")
    starts = [note for note in site.notes(key) if note["what"] == "started"]
    assert [note["saved"] for note in starts] == [{"id": 2}] * 2
    return site.events(key).count("charged"), len({note["idempotency_key"] for note in starts})


@pytest.mark.nightly_variants
@pytest.mark.compat
@pytest.mark.parametrize("basket", ["None", "Basket('tea', float('nan'))"])
def test_autoretry_keeps_the_key_and_values_over_several_retries(shop: Site, key: str, basket: str) -> None:
    shop.run(f"automatic.delay(key, {basket}).id", key=key)
    assert count_charges_and_keys(shop, key) == (1, 1)


@pytest.mark.nightly_variants
@pytest.mark.parametrize("how", ["plain", "unraised", "keywords", "on_failure"])
def test_retry_with_unchanged_arguments_keeps_the_key_and_values(shop: Site, key: str, how: str) -> None:
    shop.run("manual.delay(key, how, [1, 2]).id", key=key, how=how)
    assert count_charges_and_keys(shop, key) == (1, 1)


@pytest.mark.parametrize("how", ["next page", "mutated", "replace"])
def test_other_arguments_start_afresh(shop: Site, key: str, how: str) -> None:
    shop.run("manual.delay(key, how, [1, 2]).id", key=key, how=how)
    assert count_charges_and_keys(shop, key) == (2, 2)


def test_retry_keeps_the_key_and_values_after_the_earlier_job_is_deleted(shop: Site, key: str) -> None:
    shop.run("manual.apply_async([key, 'later', [1, 2]], task_id=key).id", key=key)
    shop.wait_until(lambda: len(shop.jobs(key)) == 2, "the retry is waiting")
    assert shop.run("from testproject.lab.queue_invariants import find_violations\nfind_violations()") == {}

    assert shop.run("operations.delete(id).changed", id=shop.jobs(key)[0].id)
    wait_until_idle(shop)

    assert count_charges_and_keys(shop, key) == (1, 1)
