"""Tasks whose options have no effect on the queue."""

from celery import Task, shared_task, signals
from celery.worker.request import Request


class CustomRequest(Request):
    pass


@shared_task(acks_on_failure_or_timeout=False)
def stay_in_queue():
    pass


@shared_task(Request=CustomRequest)
def use_custom_request():
    pass


@shared_task(throws=[LookupError])
def expect_list():
    raise LookupError


class Singleton(Task):
    __module__ = "celery_singleton.singleton"


@shared_task(base=Singleton)
def lock_when_sent():
    pass


@signals.celeryd_after_setup.connect
def add_queue(instance, **kwargs):
    instance.app.amqp.queues.select_add("extra")
