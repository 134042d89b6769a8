"""Celery tasks and a native task that raise the same error until a row with their key exists."""

from contextlib import suppress
from datetime import timedelta

from celery import shared_task

from django_pgqueue import Retry, task

from .models import Row

OPTIONS = {"autoretry_for": [KeyError], "default_retry_delay": 600, "ignore_result": True}


def require_row(name):
    if not Row.objects.filter(key=name).exists():
        raise KeyError("try again")


early = shared_task(name="early", **OPTIONS)(require_row)
late = shared_task(name="late", acks_late=True, **OPTIONS)(require_row)


@shared_task(name="bare", bind=True)
def bare(self, name):
    if not Row.objects.filter(key=name).exists():
        raise self.retry(countdown=600)


@task
def native(name):
    try:
        require_row(name)
    except KeyError as error:
        raise Retry(after=timedelta(minutes=10)) from error
    return "RETRY"  # A native task's result has no special meaning.


@shared_task(name="unraised", bind=True)
def unraised(self, name):
    try:
        require_row(name)
    except KeyError as error:
        self.retry(exc=error, throw=False, countdown=600)


@shared_task(name="in_handler", bind=True, max_retries=1)
def in_handler(self):
    try:
        raise ConnectionError("no answer")
    except ConnectionError:
        raise self.retry(countdown=0)  # noqa: B904


@shared_task(name="replaced", bind=True)
def replaced(self, catches):
    with suppress(Exception if catches else ()):
        self.replace(early.si("a").set(countdown=600))


@shared_task(name="exhausted", bind=True, max_retries=0, sensitive_arguments=["body"])
def exhausted(self, body, password, how="retry"):
    if how == "eager":
        return self.apply([body], {"password": password}, throw=True)
    if how == "own error":
        raise self.retry(exc=self.MaxRetriesExceededError("gave up, args: two"))
    raise self.retry()
