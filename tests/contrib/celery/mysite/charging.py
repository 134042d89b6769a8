"""Tasks that use their job's idempotency key and `once()`, and then retry."""

from celery import Task, shared_task

from django_pgqueue.contrib.celery import get_job_context

from .notes import note


class Basket:
    """Only pickle can send this, and it has no `==`."""

    def __init__(self, *items):
        self.items = list(items)


def pay(key):
    note(key, "charged")
    return {"id": 2}


def charge(key):
    context = get_job_context()
    note(key, "started", idempotency_key=context.idempotency_key, saved=context.once("pay", pay, key))


@shared_task(
    name="automatic", bind=True, autoretry_for=[KeyError], default_retry_delay=0, serializer="pickle"
)
def automatic(self, key, basket=None):
    if self.request.retries != 1:  # The key and the value must also pass through a job that ignores them.
        charge(key)
    if self.request.retries < 2:
        raise KeyError("try again")


class RetryAfterFailure(Task):
    def on_failure(self, *args, **kwargs):
        self.retry(countdown=0, throw=False)


@shared_task(name="manual", bind=True, base=RetryAfterFailure)
def manual(self, key, how, orders, page=1, sort_key=lambda order: order):  # Pickle refuses this default.
    charge(key)
    if self.request.retries or len(orders) < 2:
        return
    match how:
        case "on_failure":
            raise KeyError("try again")
        case "replace":
            self.replace(manual.si(key, "once", orders[1:]))
        case "mutated":
            orders.pop()
    options = {
        "later": {"countdown": 600},
        "unraised": {"throw": False},
        "keywords": {"args": [], "kwargs": {"key": key, "how": how, "orders": tuple(orders), "page": 1}},
        "next page": {"kwargs": {"page": 2}},
    }
    self.retry(**{"countdown": 0} | options.get(how, {}))
