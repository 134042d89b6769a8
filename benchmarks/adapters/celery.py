"""The adapter for Celery with Redis as the broker."""

import os

import django
from celery import Celery
from django.conf import settings

django.setup()  # `celery worker` imports this module before it sets up Django.

from benchmarks import jobs  # noqa: E402

app = Celery("benchmarks", broker=f"redis+socket://{os.environ['BENCHMARK_REDIS_SOCKET']}")
if settings.IS_TUNED:
    # Without this option, Celery closes Django's connections after every task, regardless of CONN_MAX_AGE.
    app.conf["CELERY_DB_REUSE_MAX"] = 1_000_000


@app.task(name="insert_note")
def insert_note(text):
    jobs.insert_note(text)


@app.task(name="record_start")
def record_start(enqueued_at):
    jobs.record_start(enqueued_at)


def enqueue(task_name, argument):
    app.tasks[task_name].delay(argument)


def enqueue_many(task_name, arguments):
    # The other libraries get a new database for each measurement.
    with app.connection_for_write() as connection:
        connection.default_channel.client.flushall()
    for argument in arguments:
        enqueue(task_name, argument)
