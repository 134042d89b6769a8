"""The adapter for Celery with either Redis or django_pgqueue as the broker."""

import os

import django
from celery import Celery
from django.apps import apps
from django.conf import settings
from django.db import connections

if not apps.apps_ready:  # `celery worker` imports this module before it sets up Django.
    django.setup()

from benchmarks import jobs

USES_REDIS = not apps.is_installed("django_pgqueue")
REDIS_URL = f"redis+socket://{os.environ['BENCHMARK_REDIS_SOCKET']}"

app = Celery("benchmarks")
if USES_REDIS:
    app.conf.broker_url = REDIS_URL
else:
    app.conf.broker_transport = "django_pgqueue.contrib.celery:Transport"
if "BENCHMARK_STORES_RESULTS" in os.environ:
    app.conf.result_backend = REDIS_URL
if settings.IS_TUNED and USES_REDIS:
    # Without this option, Celery closes Django's connections after every task, regardless of CONN_MAX_AGE.
    app.conf["CELERY_DB_REUSE_MAX"] = 1_000_000
if settings.IS_LARGE:
    app.conf.imports = ["pandas", "boto3"]


@app.task(name="insert_note")
def insert_note(text):
    jobs.insert_note(text)


@app.task(name="insert_note_and_ack_late", acks_late=True)
def insert_note_and_ack_late(text):
    jobs.insert_note(text)


@app.task(name="edit_note")
def edit_note(text):
    jobs.edit_note(text)


@app.task(name="record_start")
def record_start(enqueued_at):
    jobs.record_time(enqueued_at)


@app.task(name="wait")
def wait(milliseconds):
    jobs.wait(milliseconds)


@app.task(name="run_queries")
def run_queries(text):
    jobs.run_queries(text)


@app.task(name="compute")
def compute(text):
    jobs.compute(text)


@app.task(name="wait_for_lock")
def wait_for_lock(number):
    with connections["default"].cursor() as cursor:
        cursor.execute("SELECT pg_advisory_xact_lock(%s)", [int(number)])


def enqueue(task_name, argument):
    app.tasks[task_name].delay(argument)


def enqueue_many(task_name, arguments):
    for argument in arguments:
        enqueue(task_name, argument)
