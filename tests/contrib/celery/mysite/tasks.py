"""The tasks that every process of the project imports. Others can be added with CELERY_IMPORTS."""

from celery import shared_task

from .notes import note, wait_at_gate


@shared_task
def add(a, b):
    return a + b


@shared_task
def total(numbers):
    return sum(numbers)


@shared_task
def record(*args, key):
    note(key, "record", args=args)
    return args


@shared_task
def fail(*args, **kwargs):
    raise LookupError("no such order")


@shared_task
def record_error(request, error, traceback, key):
    note(key, "error callback", error=type(error).__name__, id=request.id)


@shared_task
def wait(key):
    wait_at_gate(key)
    note(key, "passed")
    return 1
