"""Celery-style tasks for the adapter's tests, and native tasks to compare them with."""

import os
import time
from contextlib import suppress
from datetime import timedelta
from uuid import UUID

from django_pgqueue import Rate, Retry, task
from django_pgqueue.contrib.celery import Task, shared_task
from django_pgqueue.contrib.celery.exceptions import SoftTimeLimitExceeded
from django_pgqueue.models import Job

events = []


class RecordingTask(Task):
    def __call__(self, *args, **kwargs):
        events.append("call")
        return super().__call__(*args, **kwargs)

    def before_start(self, *args):
        events.append("before_start")

    def on_success(self, *args):
        events.append("on_success")

    def on_retry(self, *args):
        events.append("on_retry")

    def on_failure(self, *args):
        events.append("on_failure")

    def after_return(self, status, *args):
        events.append(status)


@shared_task
def echo(*args):
    return list(args)


@shared_task
def render(template, context):
    return template.format(**context)


@shared_task
def fail(*args):
    raise ValueError("first line\nsecond line")


@shared_task
def load_missing_row():
    Job.objects.get(pk=0)


@shared_task(bind=True, base=RecordingTask)
def retry_until(self, retries, **options):
    if self.request.retries < retries:
        self.retry(**options)
    return self.request.retries


@shared_task(
    autoretry_for=(OSError,),
    dont_autoretry_for=(PermissionError,),
    retry_kwargs={"max_retries": 9},
    retry_backoff=2,
    retry_backoff_max=10,
    retry_jitter=False,
)
def autoretry(index):
    raise (ConnectionError, PermissionError, ValueError)[index]


@shared_task(bind=True, name="read-request")
def read_request(self, attribute):
    self.update_state(self.request.id, "READING", {"current": 1, "total": 4, "token": "secret"})
    return getattr(self.request, attribute)


@shared_task
def record(value):
    events.append(value)


@shared_task
def record_error(request, exc, traceback, label):
    events.append((request.id, type(exc), label))


@shared_task(native_options={"rate": Rate(1, per=timedelta(hours=1))})
def limited(): ...


@shared_task(native_options={"unique_key": "{key}"})
def unique(key): ...


@shared_task(bind=True, max_retries=0)
def crash_once(self):
    if self.request.context.attempt == 1:
        os._exit(1)
    return self.request.retries


@shared_task(soft_time_limit=1, time_limit=60)
def run_forever():
    with suppress(SoftTimeLimitExceeded):
        while True:
            time.sleep(0.01)
    echo.delay("cleaned up")


@shared_task(soft_time_limit=0.2, autoretry_for=(Exception,), max_retries=1, default_retry_delay=0)
def retry_timeout():
    while True:
        time.sleep(0.01)


@shared_task(bind=True, soft_time_limit=0.5, time_limit=60, max_retries=1)
def catch_timeout_and_retry(self, is_interrupted=True):
    with suppress(SoftTimeLimitExceeded):
        while is_interrupted or self.request.context.remaining:
            time.sleep(0.01)
    raise self.retry(countdown=0.25)


@shared_task(bind=True, base=RecordingTask, soft_time_limit=0.1, autoretry_for=(Exception,), max_retries=1)
def return_after_timeout(self):
    while self.request.context.remaining:
        time.sleep(0.01)


@shared_task(bind=True)
def replace_retry_exception(self):
    try:
        return self.request.retries or self.retry()
    except Exception as error:
        raise KeyError from error


@shared_task(bind=True)
def revoke_self(self):
    self.app.control.revoke(UUID(self.request.id), terminate=True)
    self.request.context.check()
    return "continued"


@task(takes_context=True)
def read_context(context, attribute):
    return getattr(context, attribute)


@task(max_attempts=4)
def native_retry(seconds=None):
    raise Retry(after=seconds and timedelta(seconds=seconds))
