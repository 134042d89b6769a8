"""Tasks that wait for an answer."""

from datetime import timedelta

from celery import shared_task

from django_pgqueue import AnswerTimeout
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


@shared_task(bind=True, acks_late=True, autoretry_for=[Exception], default_retry_delay=0)
def give_up(self, key, answer_key):
    note(key, f"run {self.request.retries}")
    return get_job_context().receive_answer(answer_key, timeout=timedelta(0))


@shared_task(bind=True, acks_late=True)
def ask_again(self, key, revision=1):
    try:
        return get_job_context().receive_answer(f"{key}-{revision}", timeout=timedelta(0))
    except AnswerTimeout as error:
        raise self.retry(args=[key, revision + 1], exc=error, countdown=0) from error


@shared_task(bind=True, acks_late=True)
def approve_later(self, key, *, receives_first):
    """Retry twice, the second time in a day."""
    if receives_first or self.request.retries == 2:
        answer = get_job_context().receive_answer(key, timeout=timedelta(0))
    if self.request.retries < 2:
        raise self.retry(countdown=self.request.retries * 86400)
    return answer


@shared_task(bind=True, acks_late=True, default_retry_delay=0)
def retry_anything(self, answer_key):
    try:
        return get_job_context().receive_answer(answer_key, timeout=timedelta(days=1))
    except BaseException:
        raise self.retry() from None
