"""Tasks that run on either Celery or the adapter, and record their attempts and hook calls in a file."""

import os
import time
from contextlib import suppress
from importlib import import_module
from pathlib import Path

celery = import_module(os.environ["COMPARISON_PACKAGE"])
exceptions = import_module(f"{celery.__name__}.exceptions")
EVENTS = Path(os.environ["COMPARISON_EVENTS"])

app = celery.Celery("comparison")
app.config_from_object("django.conf:settings", namespace="CELERY")


def record(*values):
    with EVENTS.open("a") as file:
        file.write(f"{values}\n")


class RecordingTask(celery.Task):
    default_retry_delay = 0

    def __call__(self, *args, **kwargs):
        record("call", args, kwargs, self.request.retries)
        return self.run(*args, **kwargs)

    def before_start(self, task_id, args, kwargs):
        record("before_start", task_id == self.request.id, list(args), kwargs)
        if kwargs.get("fail_in") == "before_start":
            raise ValueError("from the hook")

    def on_success(self, retval, task_id, args, kwargs):
        record("on_success", retval)

    def on_retry(self, exc, task_id, args, kwargs, einfo):
        record("on_retry", exc)

    def on_failure(self, exc, task_id, args, kwargs, einfo):
        record(
            "on_failure", "no retries left" if isinstance(exc, exceptions.MaxRetriesExceededError) else exc
        )

    def after_return(self, status, retval, task_id, args, kwargs, einfo):
        record("after_return", status)


@app.task
def echo(*args):
    return list(args)


@celery.shared_task(base=RecordingTask)
def subtract(left, right, fail_in=None):
    return left - right


@app.task(base=RecordingTask)
def fail(*args):
    raise ValueError("first line\nsecond line")


@app.task(base=RecordingTask, bind=True)
def retry_until(self, retries, with_error=False, **options):
    if self.request.retries < retries:
        raise self.retry(exc=ValueError("not yet") if with_error else None, **options)
    return self.request.retries


@app.task(base=RecordingTask, bind=True, max_retries=1)
def give_up(self):
    with suppress(exceptions.MaxRetriesExceededError):
        self.retry()
    return "gave up"


@app.task(
    base=RecordingTask,
    autoretry_for=(OSError,),
    dont_autoretry_for=(PermissionError,),
    retry_kwargs={"max_retries": 2},
)
def autoretry(index):
    raise (ConnectionError, PermissionError, ValueError)[index]("unavailable")


@app.task(
    base=RecordingTask, autoretry_for=(OSError,), retry_backoff=2, retry_backoff_max=7, retry_jitter=False
)
def back_off():
    raise OSError("unavailable")


def record_countdown_and_retry(exc, countdown):
    record("countdown", countdown)
    return RecordingTask.retry(back_off, exc=exc, countdown=0)


back_off.retry = record_countdown_and_retry


@app.task(bind=True, name="reports.describe")
def describe_request(self):
    request = self.request
    queue = None if request.is_eager else (request.delivery_info or {}).get("routing_key")
    return [
        self.name,
        bool(request.id),
        request.called_directly,
        (request.headers or {}).get("tenant"),
        queue,
    ]


@app.task
def call_directly():
    return describe_request()


@app.task(soft_time_limit=1, time_limit=30)
def exceed_time_limit():
    try:
        while True:
            time.sleep(0.01)
    except exceptions.SoftTimeLimitExceeded:
        record("cleaned up")
        raise


@app.task(soft_time_limit=1, autoretry_for=(Exception,), max_retries=1, default_retry_delay=0)
def retry_timeout():
    exceed_time_limit()


@app.task
def report_error(request, exc, traceback, label):
    record("error callback", len(request.id), exc, label)


@app.task
def report_length(value):
    record("callback", len(value))


@app.task
def fail_without_hooks():
    raise ValueError("unavailable")
