"""The adapter for DBOS. Run this module to start a worker."""

import argparse
import os
import threading
import time
from functools import cache

import django
from dbos import DBOS, DBOSClient

django.setup()

from benchmarks import jobs  # noqa: E402

NAME = "benchmarks"
URL = os.environ["PGQUEUE_DATABASE_URL"]
DAY_SECONDS = 86_400

compute = DBOS.step(name="compute")(lambda number: abs(number))
insert_note = DBOS.step(name="insert_note")(jobs.insert_note)


@DBOS.workflow(name="run_steps")
def run_steps(text):
    for number in range(jobs.STEPS - 1):
        compute(number)
    insert_note(text)


@DBOS.workflow(name="wait_for_answer")
def wait_for_answer():
    DBOS.set_event("is_waiting", True)
    sent_at = DBOS.recv(timeout_seconds=DAY_SECONDS)
    return (time.time() - sent_at) * 1000


def launch():
    # With the same ID, a starting worker would recover the jobs that another is running.
    executor_id = os.environ.get("BENCHMARK_WORKER", "setup")
    DBOS(config={"name": NAME, "system_database_url": URL, "executor_id": executor_id, "enable_otlp": False})
    DBOS.launch()


def setup():
    launch()
    DBOS.destroy()


@cache
def get_client():
    return DBOSClient(system_database_url=URL, application_name=NAME)


def enqueue(task_name, *arguments):
    return get_client().enqueue({"workflow_name": task_name, "queue_name": NAME}, *arguments)


def enqueue_many(task_name, arguments):
    for argument in arguments:
        enqueue(task_name, argument)


def start_waiting_jobs(count):
    for handle in [enqueue("wait_for_answer") for _ in range(count)]:
        get_client().get_event(handle.workflow_id, "is_waiting")


def time_wake_up(pause_seconds):
    handle = enqueue("wait_for_answer")
    get_client().get_event(handle.workflow_id, "is_waiting")
    time.sleep(pause_seconds)
    get_client().send(handle.workflow_id, time.time())
    return handle.get_result(polling_interval_sec=0.1)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(argument_default=argparse.SUPPRESS)
    parser.add_argument("--worker-concurrency", type=int)
    parser.add_argument("--polling-interval-sec", type=float)
    launch()
    DBOS.register_queue(NAME, **vars(parser.parse_args()))
    threading.Event().wait()
