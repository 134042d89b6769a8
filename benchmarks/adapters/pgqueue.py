"""The adapter for django_pgqueue, with the tasks that the other `django.tasks` backends do not run."""

from datetime import timedelta

from django.db import transaction

from benchmarks import jobs, tasks
from django_pgqueue import Rate, task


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


@task(expires=timedelta(days=1))
def insert_note_before_expiry(text):
    jobs.insert_note(text)


@task(rate=Rate(100))
def rate_100(text):
    jobs.record_time(text)


@task(rate=Rate(20))
def rate_20(text):
    jobs.record_time(text)


def get_task(name):
    return getattr(tasks, name, None) or globals()[name]


def enqueue(task_name, argument):
    get_task(task_name).enqueue(argument)


def enqueue_many(task_name, arguments):
    get_task(task_name).enqueue_many((argument,) for argument in arguments)
