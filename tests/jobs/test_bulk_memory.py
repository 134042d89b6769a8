"""A large argument needs about as much memory in a batch as in a single job."""

import tracemalloc
from collections.abc import Callable

import pytest

from django_pgqueue import chain, task
from django_pgqueue.models import Job

pytestmark = [pytest.mark.slow, pytest.mark.django_db]

CSV = '"a","b\\c",1\n' * 50_000


@task
def load(text: str) -> None: ...


@task(limit="imports", ordered=True)
def load_in_order(text: str) -> None: ...


@task(unique_key="key", on_duplicate="replace")
def load_latest(text: str) -> None: ...


WAYS: dict[str, Callable[[str], object]] = {
    "later step": lambda text: chain(load.s(""), load.s(text)).enqueue(),
    "enqueue_many": lambda text: load.enqueue_many([(text,)]),
    "ordered": lambda text: load_in_order.enqueue_many([(text,)]),
    "unique": lambda text: load.using(unique_key="key").enqueue_many([(text,)]),
    "replacing": lambda text: (load_latest.enqueue(""), load_latest.enqueue(text)),
}


def measure_peak(enqueue: Callable[[str], object]) -> int:
    tracemalloc.start()
    try:
        enqueue(CSV)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("way", WAYS)
def test_large_argument_needs_little_more_memory_than_in_a_single_job(way: str) -> None:
    load.enqueue("")
    single, peak = measure_peak(load.enqueue), measure_peak(WAYS[way])
    assert peak <= 1.5 * single
    assert Job.objects.latest("pk").payload["args"] == [CSV]
