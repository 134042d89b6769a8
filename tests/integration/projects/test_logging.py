"""What a real worker prints and stores when tasks log, with and without the project's own LOGGING."""

import re

import pytest

from .project import Project

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("pool", ["processes", "threads"])]

TASKS = """
    import logging
    import time

    from asgiref.sync import sync_to_async


    def log(text):
        logging.getLogger("shop").info("info from %s", text)
        logging.getLogger("shop").warning("warning from %s", text)
        logging.getLogger("library").warning("library from %s", text)


    @task(max_attempts=1)
    def plain():
        log("plain")
        raise LookupError


    @task(max_attempts=1)
    async def coroutine():
        await sync_to_async(log)("coroutine")
        raise LookupError


    @task(max_attempts=1, timeout=timedelta(seconds=0.5), timeout_grace=timedelta(seconds=30), takes_context=True)
    def slow(context):
        log("slow")
        while True:
            context.check()
            time.sleep(0.01)


    logging.getLogger("library").warning("imported")
"""
NAMES = ["plain", "coroutine", "slow"]


def run_worker(project: Project, pool: str, logging: str) -> tuple[list[str], list[list[str]]]:
    """Return the worker's lines of output, and the stored lines of each job, both without their times."""
    project.append("mysite/tasks.py", TASKS)
    project.append("mysite/settings.py", "TASKS['default'].setdefault('OPTIONS', {})['STORE_LOGS'] = True\n")
    project.append("mysite/settings.py", f"DEBUG = False\n{logging}")
    project.shell(
        f"""
        from mysite import tasks

        for name in {NAMES}:
            getattr(tasks, name).enqueue()
        """
    )
    output = project.manage("runworker", "--batch", f"--pool={pool}", "--concurrency=1", "--prefetch=0")
    logs = project.sql("SELECT log FROM django_pgqueue_failure ORDER BY job_id")
    return (
        [re.sub(r"^[-\d]+ [:,\d]+ ", "", line) for line in output.splitlines()],
        [[line.partition(" ")[2] for line in log.splitlines()] for (log,) in logs],
    )


@pytest.mark.nightly_variants
def test_default_output_names_the_job(project: Project, pool: str) -> None:
    lines, stored = run_worker(project, pool, "")
    assert [line for line in lines if " from " in line and "Job" in line] == [
        f"WARNING Job {job_id} (mysite.tasks.{name}), generation 1: {text} from {name}"
        for job_id, name in enumerate(NAMES, 1)
        for text in ("warning", "library")
    ]
    assert "imported" in lines
    assert stored == [
        [f"WARNING shop: warning from {name}", f"WARNING library: library from {name}"] for name in NAMES
    ]


@pytest.mark.nightly_variants
def test_projects_own_handler_prints_each_record_once(project: Project, pool: str) -> None:
    logging = {
        "version": 1,
        "filters": {"job": {"()": "django_pgqueue.JobLogFilter"}},
        "formatters": {"own": {"format": "own %(job_id)s %(generation)s %(message)s"}},
        "handlers": {"own": {"class": "logging.StreamHandler", "filters": ["job"], "formatter": "own"}},
        "loggers": {"shop": {"handlers": ["own"], "level": "INFO", "propagate": False}},
    }
    lines, stored = run_worker(project, pool, f"LOGGING = {logging}")
    assert [line for line in lines if line.endswith("from plain")] == [
        "own 1 1 info from plain",
        "own 1 1 warning from plain",
        "WARNING Job 1 (mysite.tasks.plain), generation 1: library from plain",
    ]
    assert "ERROR Job 1 (mysite.tasks.plain): attempt 1 of 1 failed permanently: LookupError" in lines
    assert [log[0] for log in stored] == [f"INFO shop: info from {name}" for name in NAMES]


@pytest.mark.nightly_variants
def test_output_is_unchanged_if_the_project_handles_the_queues_logger(project: Project, pool: str) -> None:
    logging = {
        "version": 1,
        "handlers": {"own": {"class": "logging.StreamHandler"}},
        "loggers": {"django_pgqueue": {"handlers": ["own"]}},
    }
    lines, stored = run_worker(project, pool, f"LOGGING = {logging}")
    assert [line for line in lines if line.endswith("from plain")] == [
        "warning from plain",
        "library from plain",
    ]
    assert [len(log) for log in stored] == [2, 2, 2]


REPORTING = """
    from django.core.mail.backends.base import BaseEmailBackend


    class Outbox(BaseEmailBackend):
        def send_messages(self, messages):
            print("A report was mailed.")
"""
MAIL_SETTINGS = """
    ADMINS = ["anna@example.com"]
    MAILERS = {"default": {"BACKEND": "mysite.tasks.Outbox"}}
"""
OWN_HANDLER = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"own": {"class": "logging.StreamHandler"}},
}


@pytest.mark.nightly_variants
@pytest.mark.compat
@pytest.mark.parametrize(
    ("debug", "own_logger"), [(True, None), (False, None), (True, "shop"), (True, "django.tasks")]
)
def test_job_is_logged_once_unless_the_project_asks_for_djangos_records(
    project: Project, pool: str, debug: bool, own_logger: str | None
) -> None:
    project.append("mysite/tasks.py", REPORTING)
    project.append("mysite/settings.py", f"{MAIL_SETTINGS}    DEBUG = {debug}\n")
    if own_logger:
        loggers = {own_logger: {"handlers": ["own"], "level": "INFO"}}
        project.append("mysite/settings.py", f"LOGGING = {OWN_HANDLER | {'loggers': loggers}}")
    project.append("mysite/tasks.py", "@task(max_attempts=1)\ndef fail_once():\n    raise LookupError\n")
    project.shell(
        """
        from mysite import tasks

        tasks.succeed.enqueue()
        tasks.fail_once.enqueue()
        """
    )

    output = project.manage("runworker", "--batch", f"--pool={pool}", "--concurrency=1")

    is_requested = own_logger == "django.tasks"
    assert output.count("Task id=") == 4 * is_requested, output
    assert output.count("Traceback (most recent call last)") == 1 + is_requested, output
    assert output.count("(mysite.tasks.succeed): done") == debug
    assert output.count("A report was mailed.") == (not debug)
