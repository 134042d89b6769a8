"""The adapter for django_pgqueue, with tasks for the features that only it has."""

from benchmarks import jobs, tasks
from django_pgqueue import Rate, task


@task(takes_context=True)
def insert_note_and_complete(context, text):
    with context.complete():
        jobs.insert_note(text)


@task(max_attempts=1)
def insert_note_at_most_once(text):
    jobs.insert_note(text)


@task(rate=Rate(100))
def rate_100(text):
    jobs.record_start(text)


@task(rate=Rate(20))
def rate_20(text):
    jobs.record_start(text)


def get_task(name):
    return getattr(tasks, name, None) or globals()[name]


def enqueue(task_name, argument):
    get_task(task_name).enqueue(argument)


def enqueue_many(task_name, arguments):
    get_task(task_name).enqueue_many((argument,) for argument in arguments)
