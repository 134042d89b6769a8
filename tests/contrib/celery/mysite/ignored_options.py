"""Tasks whose options have no effect on the queue."""

from celery import shared_task
from celery.worker.request import Request


class CustomRequest(Request):
    pass


@shared_task(acks_on_failure_or_timeout=False)
def stay_in_queue():
    pass


@shared_task(Request=CustomRequest)
def use_custom_request():
    pass
