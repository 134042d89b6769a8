"""Steps before a chord, whose first run goes wrong."""

from celery import shared_task

from .notes import FOLDER, note


def end_first_run(self, key, ending):
    first_run = FOLDER / f"ran-{key}"
    if first_run.exists():
        return "new"
    first_run.touch()
    if ending == "fail":
        raise LookupError("no such order")
    if ending == "retry":
        self.retry(countdown=0, throw=False)
    return object() if ending == "unserializable" else "old"


prepare = shared_task(bind=True, name="prepare")(end_first_run)
prepare_fenced = shared_task(bind=True, name="prepare_fenced", transactional=True)(end_first_run)


@shared_task(name="echo")
def echo(value):
    return value


@shared_task(name="collect")
def collect(values, key):
    note(key, "collected", values=values)


@shared_task(name="look_up", bind=True)
def look_up(self, key, ending):
    """Return "old" at first. Later runs return "new", after `ending`."""
    if (value := end_first_run(self, key, "return")) == "new":
        if ending == "fail":
            raise LookupError("no such order")
        if ending == "retry" and not self.request.retries:
            raise self.retry(countdown=0)
        if ending == "replace":
            return self.replace(echo.si(value) | echo.s())
    return value
