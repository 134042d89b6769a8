"""Tasks that wait for an answer."""

from datetime import timedelta

from celery import shared_task

from django_pgqueue.contrib.celery import get_job_context

from .notes import note


@shared_task(bind=True, acks_late=True, autoretry_for=[Exception], default_retry_delay=0)
def approve(self, key):
    answer = get_job_context().receive_answer(key, timeout=timedelta(days=1))
    note(key, f"{answer} after {self.request.retries} retries")
    if not self.request.retries:
        raise KeyError("try again")
    return answer


@shared_task
def approve_without_acks_late(key):
    return get_job_context().receive_answer(key, timeout=timedelta(days=1))
