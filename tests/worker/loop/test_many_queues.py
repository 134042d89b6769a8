"""Many queues with short jobs need about as few claims as one. The tests end the jobs."""

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_pgqueue.models import Job
from tests.support.jobs import new_jobs
from tests.worker.loop.test_sharing import LONG, SHORT, Worker, fill

pytestmark = pytest.mark.django_db(transaction=True)
PREFETCH = 100


def fill_queues(jobs: int, queues: int) -> None:
    new_jobs(jobs)
    with connection.cursor() as cursor:
        cursor.execute("UPDATE django_pgqueue_job SET queue = 'q' || mod(id, %s)", [queues])


def count_claims(worker: Worker, most: int, slow_queue: str = "") -> int:
    """Run short jobs until none is ready, and return the number of claim statements. Stop soon after `most`."""
    claims = 0
    while claims <= most and Job.objects.ready().exclude(queue=slow_queue).exists():
        with CaptureQueriesContext(connection) as queries:
            worker.claim(PREFETCH if claims else 0)
        claims += sum("SET state = 'running'" in query["sql"] for query in queries)
        for queue, count in worker.held.items():
            worker.finish(queue, 0.03 if queue == slow_queue else SHORT, count)
    return claims


@pytest.mark.slow
@pytest.mark.parametrize("queues", [200, 1200])
def test_many_queues_need_at_most_twice_the_claims_of_one(queues: int) -> None:
    fill_queues(2400, queues)
    most = 2 * 2400 // PREFETCH
    assert count_claims(Worker(), most) <= most


@pytest.mark.slow
def test_slow_queue_stops_no_prefetch_until_its_turn_is_near(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_pgqueue.worker.loop.shares.MAX_YIELD_SECONDS", 0)
    fill_queues(2400, 200)
    new_jobs(40, queue="a")
    most = 2 * 2400 // PREFETCH
    assert count_claims(Worker(), most, slow_queue="a") <= most


def test_new_queue_beside_many_fast_ones_is_not_prefetched() -> None:
    fill_queues(400, 10)
    worker = Worker()
    for _ in range(12):
        for queue in worker.claim():
            worker.finish(queue, SHORT)
    fill("new")
    worker.claimer.handle_new_jobs("new")
    for _ in range(12):
        for queue in worker.claim(prefetch=8):
            if queue != "new":
                worker.finish(queue, SHORT)
    assert worker.held == {"new": 1}


def test_idle_worker_divides_its_slots_between_more_new_queues_than_slots() -> None:
    fill("old", "older")
    worker = Worker()
    for queue in worker.claim():
        worker.finish(queue, SHORT)
    Job.objects.ready().delete()
    fill(*"abcdefgh")
    worker.claimer.handle_new_jobs("")
    assert len(set(worker.claim())) == 3


def test_new_queues_beside_one_fast_queue_divide_the_slots() -> None:
    fill("fast")
    worker = Worker()
    worker.claim()
    worker.finish("fast", SHORT, 4)
    for queue in "abcdegh":
        fill(queue)
        worker.claimer.handle_new_jobs(queue)
    worker.claim(prefetch=20)
    assert worker.held.total() == 4
    assert len(worker.held) >= 3


def test_new_queues_are_not_prefetched_if_most_known_ones_are_slow() -> None:
    worker = Worker()
    for queue in ("a", "b", "c", "d", "e", "fast"):
        new_jobs(1, queue=queue)
        worker.claimer.handle_new_jobs(queue)
        assert worker.claim() == [queue]
        worker.finish(queue, SHORT if queue == "fast" else LONG)
    for queue in "stuvwxyz":
        fill(queue)
        worker.claimer.handle_new_jobs(queue)
    worker.claim(prefetch=20)
    assert worker.held.total() == 4
    assert len(worker.held) >= 3
