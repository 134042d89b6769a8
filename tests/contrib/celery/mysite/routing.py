"""Tasks and routers that name queues in each of the ways that a worker can discover."""

from celery import shared_task

from django_pgqueue import task


@shared_task(name="transcode", queue="video")
def transcode():
    pass


@task(queue_name="shared")
def native():
    pass


def route_by_name(name, args, kwargs, options, task=None, **extra):
    return {"queue": "functional"} if name == "mysite.tasks.total" else None


def route_by_argument(name, args, kwargs, options, task=None, **extra):
    return {"queue": f"length-{len(args[0])}"} if name == "mysite.tasks.measure" else None
