"""The task that `test_feature_pairs.py` runs with each combination of options."""

import time
from datetime import timedelta

from django.db.models import Q
from django.db.models.functions import Now

from django_pgqueue import Backoff, JobContext, task
from django_pgqueue.models import Job

from .notes import note

EXPIRES_WHILE_WAITING = {"expires": "while waiting"}  # The headers that identify such a job.


@task(takes_context=True, backoff=Backoff(base=timedelta(milliseconds=10)))
def work(context: JobContext, seconds: float = 0, key: str | None = None) -> None:
    """Record each attempt's times. The first attempt lasts `seconds`, and a retry returns immediately.

    A job that holds `key` until it ends also enqueues a duplicate, which must not create a job. A slow job makes its
    own expiry time pass, and that of the job that waits behind it.
    """
    started = time.time()
    options = context.task_result.task
    if seconds and options.expires:
        waiting = Q(queue=options.queue_name, headers__contains=EXPIRES_WHILE_WAITING)
        Job.objects.filter(Q(pk=context.job_id) | waiting).update(expires_at=Now())
    try:
        while context.attempt == 1 and time.time() < started + seconds:
            context.check()
            time.sleep(0.05)
    finally:
        if key and not Job.objects.get(pk=context.job_id).unique_until_start:
            work.using(unique_key=key, queue_name=options.queue_name).enqueue(seconds, key)
        claimed = context.task_result.last_attempted_at.timestamp()
        note("attempt", job=context.job_id, claimed=claimed, started=started, ended=time.time())
