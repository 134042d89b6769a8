"""Tasks that suffer a fault at a named point of their first attempt.

A task's `faults` argument maps points to the names of `ACTIONS`, separated by spaces. The points, in their order:

- "prerun": in a `task_prerun` receiver.
- "body": at the start of the body.
- "written": after the body has written its `Row`, and inside any `complete()` block.
- "published": after a next step has been published.
- "stored": after django-celery-results has stored the task's result. A chord's body is published after this.
- "error callback": in `handle_error()`, after it has written its `Row`.
- "committed": in a `task_postrun` receiver.
"""

import os
import signal
import sys
import time
from contextlib import nullcontext, suppress

from celery import chord, current_task, shared_task, signals
from django.db import DatabaseError, close_old_connections, connection, connections, transaction
from django.db.models.signals import post_save

from django_pgqueue.contrib.celery import complete
from django_pgqueue.models import Job

from .models import Row
from .notes import FOLDER, note, wait_at_gate
from .tasks import add

NEXT_QUEUE = "next"


def execute(statement, using="default"):
    with connections[using].cursor() as cursor:
        cursor.execute(statement)


def lose_connection():
    connection.ensure_connection()
    execute(f"SELECT pg_terminate_backend({connection.connection.info.backend_pid}, 10000)", using="other")


def catch_failed_query():
    with suppress(DatabaseError):
        execute("SELECT 1 / 0")


def call_task_on_commit():
    key = current_task.request.id
    transaction.on_commit(lambda: note(key, "called", value=add(1, 2)))


def spin():
    while True:
        connection.cursor().execute("SELECT pg_sleep(0.01)")  # In a thread, a limit interrupts only queries.


ACTIONS = {
    "close": lambda: connection.close(),
    "close_old": close_old_connections,
    "disconnect": lose_connection,
    "set": lambda: execute("SET work_mem = '5MB'"),
    "impatient": lambda: execute("SET lock_timeout = 50"),
    "call_on_commit": call_task_on_commit,
    "query": Row.objects.count,
    "bad_query": lambda: execute("SELECT 1 / 0"),
    "caught_query": catch_failed_query,
    "raise": lambda: {}["order"],
    "exit": sys.exit,
    "kill": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "spin": spin,
}


def reach(point, kwargs):
    """Carry out the actions for a point. They are repeated in later attempts only if the first is "always"."""
    if not (actions := kwargs.get("faults", {}).get(point, "").split()):
        return
    key = kwargs["key"]
    marker = FOLDER / f"reached-{key}-{point}"
    if actions[0] == "always" or not marker.exists():
        marker.touch()
        for action in actions:
            if action == "wait":
                wait_at_gate(key)
            elif action != "always":
                ACTIONS[action]()


@signals.task_prerun.connect
def reach_prerun(kwargs, **others):
    reach("prerun", kwargs)


@signals.after_task_publish.connect
def reach_published(**others):
    if current_task:
        reach("published", current_task.request.kwargs or {})


def reach_stored(instance, **others):
    if current_task and instance.status not in ("PENDING", "STARTED"):
        reach("stored", current_task.request.kwargs or {})


post_save.connect(reach_stored, sender="django_celery_results.TaskResult")


@signals.task_postrun.connect
def reach_committed(kwargs, **others):
    reach("committed", kwargs)


def run_step(self, *args, key, faults, after=None, retry=False, uses_complete=False):
    if self.request.retries:
        return "next"
    note(key, "started")
    # An unfenced result is visible before the chord has counted it, so wait for the job instead.
    while after and Job.objects.with_external_id(after).unfinished().exists():
        time.sleep(0.01)
    reach("body", self.request.kwargs)
    if "written" in faults or self.transactional or uses_complete:
        with complete() if uses_complete else nullcontext():
            Row.objects.create(key=key)
            reach("written", self.request.kwargs)
    if retry:
        raise self.retry(countdown=0, queue=NEXT_QUEUE)
    return 1


def declare_step(name, transactional=False, **options):
    return shared_task(name=name, bind=True, transactional=transactional, **options)(run_step)


STEPS = {
    "early": declare_step("early"),
    "late": declare_step("late", acks_late=True),
    "transactional": declare_step("transactional", transactional=True),
    "tracked": declare_step("tracked", track_started=True),
    "ignored": declare_step("ignored", acks_late=True, ignore_result=True),
}


@shared_task(queue=NEXT_QUEUE)
def follow(value):
    return "next"


@shared_task
def handle_error(request, error, traceback, key):
    note(key, f"error callback: {type(error).__name__}")
    Row.objects.create(key=f"{key}-error")
    reach("error callback", request.kwargs)


@shared_task(bind=True)
def replace_with_chord(self, key, faults):
    return self.replace(build_chord(STEPS["late"].s(key=key, faults=faults).set(task_id=key), follow.s()))


def build_chord(step, body):
    """Return a chord in which `step` finishes last."""
    step.kwargs["after"] = sibling_id = f"{step.id}-sibling"
    return chord([add.s(1, 1).set(task_id=sibling_id), step], body)


def send(key, workflow, step, faults, **options):
    """Start a workflow whose faulty step has the Celery ID `key`. Return the ID of the step that follows it."""
    next_id = key if workflow == "retry" else f"{key}-next"
    kwargs = {"key": key, "faults": faults, "retry": workflow == "retry", "uses_complete": step == "complete"}
    first = STEPS["late" if step == "complete" else step].s(**kwargs).set(task_id=key, **options)
    first.link_error(handle_error.s(key))
    second = follow.s().set(task_id=next_id)
    if workflow == "chain":
        first |= second
    elif workflow == "link":
        first.link(second)
    elif workflow == "chord":
        first = build_chord(first, second)
    first.delay()
    return next_id


class ResultRouter:
    """Stores Celery's results outside the queue's transactions."""

    def db_for_write(self, model, **hints):
        return "other" if model._meta.app_label == "django_celery_results" else None

    db_for_read = db_for_write
