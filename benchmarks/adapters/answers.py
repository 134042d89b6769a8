"""The task and the measurement of `benchmarks.answers`."""

import time
from datetime import timedelta
from statistics import median

from django.db import connection

from django_pgqueue import send_answer, task
from django_pgqueue.models import Job

DAY = timedelta(days=1)
PAUSE_SECONDS = 0.2  # Long enough for the worker to become idle, and for no notification to be throttled.


@task(takes_context=True)
def wait_for_answer(context, key):
    sent_at = context.receive_answer(key, timeout=DAY)
    return (time.time() - sent_at) * 1000


def time_wake_up(count, samples):
    """Return the median milliseconds of a wake-up. The other jobs' waits are inserted, instead of being run."""
    wait_for_answer.using(run_after=DAY).enqueue_many((f"other-{number}",) for number in range(int(count)))
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO django_pgqueue_answer (key, job_id, deadline)"
            " SELECT payload->'args'->>0, id, run_after FROM django_pgqueue_job"
        )
        cursor.execute("ANALYZE django_pgqueue_job, django_pgqueue_answer")
    return median(time_one_job(f"measured-{number}") for number in range(int(samples)))


def time_one_job(key):
    result = wait_for_answer.enqueue(key)
    while not Job.objects.filter(pk=result.id, state="scheduled").exists():
        time.sleep(0.01)
    time.sleep(PAUSE_SECONDS)
    send_answer(key, time.time())
    return result.wait(60).return_value
