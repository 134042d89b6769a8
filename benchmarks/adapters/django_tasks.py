"""The adapter for django-ox and django-tasks-db, which are `django.tasks` backends."""

from django.db import transaction

from benchmarks import tasks


def enqueue(task_name, argument):
    getattr(tasks, task_name).enqueue(argument)


@transaction.atomic
def enqueue_many(task_name, arguments):
    for argument in arguments:
        enqueue(task_name, argument)
