"""A task that waits for a quota."""

from celery import shared_task

from django_pgqueue import Limit, Rate
from django_pgqueue.contrib.celery import get_job_context

from .notes import note

API = Limit("api", rate=Rate(10, burst=1))


@shared_task(name="spend")
def spend(key):
    for _ in range(3):
        get_job_context().spend(API, 2)
        note(key, "spent")
