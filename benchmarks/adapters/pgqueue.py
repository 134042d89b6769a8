"""The adapter for django_pgqueue, with the tasks that the other `django.tasks` backends do not run."""

import time
from datetime import timedelta
from uuid import uuid4

from django.db import connection, transaction

from benchmarks import jobs, tasks
from django_pgqueue import Rate, send_answer, task
from django_pgqueue.models import Job

DAY = timedelta(days=1)


@task
def wait(milliseconds):
    jobs.wait(milliseconds)


@task
def run_queries(text):
    jobs.run_queries(text)


@task
def compute(text):
    jobs.compute(text)


@task
async def wait_async(milliseconds):
    await jobs.wait_async(milliseconds)


@task
def insert_note_atomically(text):
    with transaction.atomic():
        jobs.insert_note(text)


@task(takes_context=True)
def insert_note_and_complete(context, text):
    with context.complete():
        jobs.insert_note(text)


@task(max_attempts=1)
def insert_note_at_most_once(text):
    jobs.insert_note(text)


@task(expires=DAY)
def insert_note_before_expiry(text):
    jobs.insert_note(text)


@task(rate=Rate(100))
def rate_100(text):
    jobs.record_time(text)


@task(rate=Rate(20))
def rate_20(text):
    jobs.record_time(text)


@task(takes_context=True)
def run_steps(context, text):
    for number in range(jobs.STEPS - 1):
        context.once(f"step-{number}", abs, number)
    context.once("note", jobs.insert_note, text)


@task(takes_context=True)
def wait_for_answer(context, key):
    sent_at = context.receive_answer(key, timeout=DAY)
    return (time.time() - sent_at) * 1000


def get_task(name):
    return getattr(tasks, name, None) or globals()[name]


def enqueue(task_name, argument):
    get_task(task_name).enqueue(argument)


def enqueue_many(task_name, arguments):
    get_task(task_name).enqueue_many((argument,) for argument in arguments)


def start_waiting_jobs(count):
    """Insert the jobs' waits, instead of running the jobs."""
    wait_for_answer.using(run_after=DAY).enqueue_many((f"other-{number}",) for number in range(count))
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO django_pgqueue_answer (key, job_id, deadline)"
            " SELECT payload->'args'->>0, id, run_after FROM django_pgqueue_job"
        )
        cursor.execute("ANALYZE django_pgqueue_job, django_pgqueue_answer")


def time_wake_up(pause_seconds):
    key = str(uuid4())
    result = wait_for_answer.enqueue(key)
    while not Job.objects.filter(pk=result.id, state="scheduled").exists():
        time.sleep(0.01)
    time.sleep(pause_seconds)
    send_answer(key, time.time())
    return result.wait(60).return_value
