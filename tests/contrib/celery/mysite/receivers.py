"""Note Celery's signals: those of traced tasks under the task's ID, and those of workers under "worker"."""

from celery import current_task, signals
from django.db import connection
from django.db.models.signals import post_save
from django.dispatch import receiver

from django_pgqueue.contrib.celery import get_job_context
from django_pgqueue.models import Job

from .notes import note

WORKER_SIGNALS = [
    "celeryd_init",
    "worker_init",
    "after_setup_logger",
    "after_setup_task_logger",
    "celeryd_after_setup",
    "worker_ready",
    "worker_process_init",
    "worker_shutting_down",
    "worker_process_shutdown",
    "worker_shutdown",
]


def note_step(key, what, **facts):
    """Note a step with its position: "before" the job's completion, "inside" its transaction or "after" its commit."""
    context = get_job_context()
    if connection.in_atomic_block:
        position = "inside"
    elif context is None or Job.objects.filter(pk=context.job_id, state="running").exists():
        position = "before"
    else:
        position = "after"
    note(key, what, position=position, **facts)


@signals.task_prerun.connect
@signals.task_success.connect
@signals.task_failure.connect
@signals.task_retry.connect
@signals.task_revoked.connect
@signals.task_postrun.connect
def note_task_signal(signal, sender, **kwargs):
    if getattr(sender, "is_traced", False):
        key = kwargs.get("task_id") or kwargs.get("request", sender.request).id
        note_step(key, signal.name, **{name: kwargs.get(name) for name in ("terminated", "expired")})


@signals.task_received.connect
def note_reception(request, **kwargs):
    if getattr(request.task, "is_traced", False):
        note_step(request.id, "task_received")


@signals.after_task_publish.connect
def note_publication(**kwargs):
    if getattr(current_task, "is_traced", False):
        note_step(current_task.request.id, "publish")


@receiver(post_save, sender="django_celery_results.TaskResult")
def note_result(instance, **kwargs):
    if getattr(current_task, "is_traced", False):
        note_step(instance.task_id, "result")


def note_worker_signal(signal, **kwargs):
    note("worker", signal.name)


for name in WORKER_SIGNALS:
    getattr(signals, name).connect(note_worker_signal)
