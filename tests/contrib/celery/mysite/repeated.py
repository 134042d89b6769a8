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
