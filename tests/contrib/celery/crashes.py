"""Helpers that run the tasks in `mysite.faults` and read their results."""

from typing import Any

from testproject.lab.processes import WorkerProcess

from .harness import FINISHED_STATES, Site

SETTINGS = "CELERY_IMPORTS = ['mysite.faults']\n"


def start_worker(
    site: Site, *flags: str, pool: str = "threads", slots: int = 2, **options: Any
) -> WorkerProcess:
    defaults = ("--queue-name=*", "--interval=0.1", f"--pool={pool}", f"--concurrency={slots}")
    return site.start_worker(*defaults, *flags, **options)


def wait_until_idle(site: Site) -> None:
    """Wait until every job has finished, and skip the delays before reruns."""

    def is_idle() -> bool:
        site.sql("UPDATE django_pgqueue_job SET state = 'ready', run_after = now() WHERE state = 'scheduled'")
        return not site.sql("SELECT 1 FROM django_pgqueue_job WHERE state <> ALL (%s)", list(FINISHED_STATES))

    site.wait_until(is_idle, "every job has finished")


def get_result(site: Site, celery_id: str) -> tuple[str, str]:
    """Return the state of a result, and its value or the name of its exception's class."""
    source = "r = app.AsyncResult(id); r.state, type(r.result).__name__ if r.failed() else r.result"
    return site.run(source, id=celery_id)
