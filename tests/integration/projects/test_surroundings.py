"""A function finds the same surroundings in a job as in a management command or in Celery's worker.

Every intended difference is named here, and in the section "What a job inherits" of the workers guide.
"""

import json
import sys
from typing import Any

import pytest

from testproject.lab.waiting import until

from .project import Project

pytestmark = [
    pytest.mark.slow,
    pytest.mark.compat,
    pytest.mark.skipif(sys.platform != "linux", reason="--preload requires Linux"),
]

Report = dict[str, Any]

# The intended differences from a management command.
EVERY_JOB: Report = {
    "variable from startup": None,  # A job starts from an empty context.
    "language from startup": "en-us",
    "handles Ctrl-C": False,  # The worker does.
}
IN_A_COROUTINE: Report = {"is on the main thread": False}
IN_A_THREAD: Report = {"is on the main thread": False, "switch interval": 0.0005}
IN_A_NEW_INTERPRETER: Report = {"has run main() of manage.py": False}
# The intended differences from Celery's child.
CELERY_IN_A_THREAD: Report = {
    "variable from startup": None,
    "variable from worker_process_init": None,
    "language from startup": "en-us",
}
CELERY_IN_A_CHILD: Report = {"may start processes": True}  # Celery's children are daemons.
# A variable that one of Celery's own tasks sets reaches the next task.
EVERY_CELERY_JOB: Report = {"variable from the previous call": None, "precision": 12}

SETTINGS = """
    import decimal, os, socket, sys, warnings

    FORCE_SCRIPT_NAME = "/shop"
    TIME_ZONE = "Europe/Berlin"
    CACHES = {"default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}}
    decimal.getcontext().rounding = decimal.ROUND_HALF_UP
    decimal.getcontext().prec = 12
    socket.setdefaulttimeout(77)
    sys.setrecursionlimit(1234)
    warnings.simplefilter("error", BytesWarning)
    os.umask(0o027)
"""

SURROUNDINGS = """
    import contextvars, decimal, gc, json, locale, logging, multiprocessing, os, signal, socket, sys, threading
    import warnings
    from pathlib import Path

    from django.core.cache import caches
    from django.db import connection
    from django.urls import reverse
    from django.utils import timezone, translation

    from django.tasks import task_backends

    from_startup = contextvars.ContextVar("from_startup", default=None)
    from_process_init = contextvars.ContextVar("from_process_init", default=None)
    from_previous_call = contextvars.ContextVar("from_previous_call", default=None)
    from_startup.set("set")
    translation.activate("de")
    clients = []


    def describe():
        clients.append((caches["default"], task_backends["default"]))
        return {
            "URL": reverse("admin:index"),
            "rounded": str(decimal.Decimal("2.665").quantize(decimal.Decimal("0.01"))),
            "precision": decimal.getcontext().prec,
            "keeps its cache": clients[0][0] is clients[-1][0],
            "keeps its task backend": clients[0][1] is clients[-1][1],
            "variable from startup": from_startup.get(),
            "variable from worker_process_init": from_process_init.get(),
            "variable from the previous call": from_previous_call.get(),
            "language from startup": translation.get_language(),
            "time zone": [timezone.get_current_timezone_name(), os.environ["TZ"]],
            "locale": locale.setlocale(locale.LC_ALL),
            "folder": os.getcwd(),
            "umask": os.umask(0o027),
            "socket timeout": socket.getdefaulttimeout(),
            "recursion limit": sys.getrecursionlimit(),
            "switch interval": round(sys.getswitchinterval(), 4),
            "collects garbage": gc.isenabled(),
            "raises for a warning": ("error", None, BytesWarning, None, 0) in warnings.filters,
            "is in a transaction": connection.in_atomic_block,
            "may start processes": not multiprocessing.current_process().daemon,
            "is on the main thread": threading.current_thread() is threading.main_thread(),
            "handles Ctrl-C": signal.getsignal(signal.SIGINT) is signal.default_int_handler,
            "has run main() of manage.py": hasattr(sys, "has_run_main"),
        }


    def report(name):
        Path(f"{name}.tmp").write_text(json.dumps(describe()))
        Path(f"{name}.tmp").rename(f"{name}.json")


    def disturb():
        describe()
        from_previous_call.set("set")
        decimal.getcontext().prec = 9
"""

MANAGE = """
    import os, signal, sys

    if __name__ == "__main__":
        sys.has_run_main = True
        signal.signal(signal.SIGINT, signal.default_int_handler)  # A background process inherits SIG_IGN.
        os.environ["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
        if sys.argv[1] == "celery":
            from mysite.celery import app

            app.worker_main(sys.argv[2:])
        else:
            from django.core.management import execute_from_command_line

            execute_from_command_line()
"""

NATIVE_TASKS = """
    from django.dispatch import receiver

    from django.tasks.signals import task_finished

    from . import surroundings

    @task
    def disturb():
        surroundings.disturb()

    @task
    async def adisturb():
        surroundings.disturb()

    @task
    def report():
        surroundings.report("sync")

    @task
    async def areport():
        surroundings.report("async")

    @receiver(task_finished)
    def report_in_receiver(task_result, **kwargs):
        if task_result.task.name == "areport":
            surroundings.report("receiver")
"""

CELERY_APP = """
    from celery import Celery, signals

    app = Celery("mysite", include=["mysite.surroundings"])
    app.config_from_object("django.conf:settings", namespace="CELERY")

    @signals.worker_process_init.connect
    def set_variable(**kwargs):
        from . import surroundings

        surroundings.from_process_init.set("set")

    @app.task
    def disturb():
        from . import surroundings

        surroundings.disturb()

    @app.task
    def report():
        from . import surroundings

        surroundings.report("celery")

    @signals.worker_ready.connect
    def send_tasks(**kwargs):
        disturb.delay()
        report.delay()
"""


@pytest.fixture(autouse=True)
def prepare_project(project: Project) -> None:
    (project.folder / "manage.py").write_text("")
    project.append("manage.py", MANAGE)
    project.append("mysite/settings.py", SETTINGS)
    project.append("mysite/surroundings.py", SURROUNDINGS)
    project.append("mysite/tasks.py", NATIVE_TASKS)


def take_report(project: Project, name: str) -> Report:
    file = project.folder / f"{name}.json"
    report = json.loads(file.read_text())
    file.unlink()
    return report


def test_native_job_has_the_surroundings_of_a_command(project: Project) -> None:
    project.shell("from mysite import surroundings; surroundings.describe(); surroundings.report('command')")
    command = take_report(project, "command")
    assert (command["URL"], command["rounded"]) == ("/shop/admin/", "2.67")

    for flags, differences in {
        "--pool=threads": EVERY_JOB | IN_A_THREAD,
        "--pool=processes --no-preload": EVERY_JOB | IN_A_NEW_INTERPRETER,
        "--pool=processes --preload": EVERY_JOB,
    }.items():
        assert all(command[name] != value for name, value in differences.items())
        project.sql(
            "INSERT INTO django_pgqueue_job (task) SELECT 'mysite.tasks.' || name"
            " FROM unnest('{disturb,adisturb,report,areport}'::text[]) AS name RETURNING id"
        )
        project.manage("runworker", "--batch", "-c1", *flags.split())
        assert take_report(project, "sync") == command | differences, flags
        assert take_report(project, "async") == command | differences | IN_A_COROUTINE, flags
        receiver = take_report(project, "receiver")
        assert (receiver["URL"], receiver["rounded"]) == (command["URL"], command["rounded"]), flags


@pytest.mark.nightly
def test_celery_task_has_the_surroundings_of_celerys_worker(project: Project) -> None:
    project.append("mysite/celery.py", CELERY_APP)
    project.append("mysite/__init__.py", "from .celery import app as celery_app\n")
    project.append(
        "mysite/settings.py",
        """
        INSTALLED_APPS += ["django_pgqueue.contrib.celery"]
        TASKS["default"]["QUEUES"] = []
        CELERY_BROKER_URL = "memory://" if sys.argv[1:2] == ["celery"] else "pgqueue://"
        """,
    )

    def get_report(*arguments: str) -> Report:
        with project.start(*arguments, "-c1") as worker:
            try:
                until(
                    lambda: (project.folder / "celery.json").exists() or worker.poll() is not None, "a report"
                )
            finally:
                worker.terminate()
            output, _ = worker.communicate()
        assert (project.folder / "celery.json").exists(), output
        return take_report(project, "celery")

    celery = get_report("celery", "worker")
    assert (celery["URL"], celery["rounded"]) == ("/shop/admin/", "2.67")

    for flags, differences in {
        "--pool=threads": EVERY_CELERY_JOB | CELERY_IN_A_CHILD | CELERY_IN_A_THREAD | IN_A_THREAD,
        "--no-preload": EVERY_CELERY_JOB | CELERY_IN_A_CHILD | IN_A_NEW_INTERPRETER,
        "--preload": EVERY_CELERY_JOB | CELERY_IN_A_CHILD,
    }.items():
        assert get_report("runworker", flags) == celery | differences, flags
        assert all(celery[name] != value for name, value in differences.items())
