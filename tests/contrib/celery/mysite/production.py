"""Native tasks and receivers, which note every piece of work under "production"."""

from django.dispatch import receiver
from django.tasks.signals import task_finished

from django_pgqueue import task
from django_pgqueue.signals import job_failed

from .notes import note, wait_at_gate


@task
def work(*args):
    note("production", "work")


@task(max_attempts=1, on_failure=work)
def hang(key):
    wait_at_gate(key)


@receiver([task_finished, job_failed])
def notify_customer(**kwargs):
    note("production", "signal")
