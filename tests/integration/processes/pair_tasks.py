"""The task that `test_feature_pairs.py` runs with each combination of options."""

import time
from datetime import timedelta

from django_pgqueue import Backoff, JobContext, task

from .notes import note


@task(takes_context=True, backoff=Backoff(base=timedelta(milliseconds=10)))
def work(context: JobContext, seconds: float = 0, key: str | None = None) -> None:
    """Record each attempt's times. The first attempt lasts `seconds`, and a retry returns immediately.

    With `key`, each attempt also enqueues a duplicate, which must not create a job.
    """
    started = time.time()
    try:
        while context.attempt == 1 and time.time() < started + seconds:
            time.sleep(0.05)
    finally:
        if key:
            work.using(unique_key=key, queue_name=context.task_result.task.queue_name).enqueue()
        claimed = context.task_result.last_attempted_at.timestamp()
        note("attempt", job=context.job_id, claimed=claimed, started=started, ended=time.time())
