"""A project's receivers, middleware, async clients and startup code behave the same in both pools."""

import json
import re
import signal
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from testproject.lab.waiting import until

from .project import Project

pytestmark = pytest.mark.slow
both_pools = pytest.mark.parametrize("pool", ["threads", "processes"])

NOTES = """
    import json, os

    def note(what, **facts):
        with open("notes", "a") as notes:
            notes.write(json.dumps({"what": what, "pid": os.getpid(), **facts}) + "\\n")
"""
RECEIVERS = """
    import sys, traceback

    from django.db import connection

    from django_pgqueue import signals
    from django.tasks.signals import task_finished, task_started
    from mysite.notes import note

    def record_start(task_result, **kwargs):
        note("task_started", task=task_result.task.name)

    def record_finish(task_result, **kwargs):
        error = sys.exception()
        frames = [frame.name for frame in traceback.extract_tb(error and error.__traceback__)]
        name = task_result.task.name
        note("task_finished", task=name, error=repr(error), has_task_frame=name in frames)

    def record(name):
        def receive(**kwargs):
            connection.cursor().execute("SELECT 1")
            note(name, worker=kwargs.get("worker"))

        getattr(signals, name).connect(receive, weak=False)

    task_started.connect(record_start)
    task_finished.connect(record_finish)
    for name in ("job_failed", "worker_started", "worker_stopped", "worker_process_started", "worker_process_stopped"):
        record(name)
"""
TASKS = """
    import asyncio, os, threading, time

    from asgiref.sync import async_to_sync, sync_to_async
    from django.db import connection
    from django.utils import translation

    from mysite.notes import note

    class Unpicklable(Exception):
        def __reduce__(self):
            raise TypeError("cannot be sent to another process")

    def query(sql):
        with connection.cursor() as cursor:
            cursor.execute(sql)
            return cursor.fetchone()[0]

    @task(max_attempts=1)
    def raise_error():
        raise Unpicklable("sync")

    @task(max_attempts=1)
    async def raise_error_later():
        await asyncio.sleep(0)
        raise Unpicklable("async")

    @task(max_attempts=1, timeout=timedelta(seconds=0.3))
    async def overrun():
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            note("cleaned up", value=await sync_to_async(query)("SELECT 1"))
            raise

    @task(max_attempts=1)
    def crash():
        os._exit(3)

    loops = []

    @task
    async def count_loops():
        loops.append(asyncio.get_running_loop())
        return len(set(loops))

    @task
    def use_async_to_sync():
        async def get_loop():
            return asyncio.get_running_loop()

        return async_to_sync(get_loop)() in loops

    @task
    async def query_in_threads():
        await asyncio.gather(*[asyncio.to_thread(query, "SELECT 1") for _ in range(3)])
        return await sync_to_async(query)("SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()")

    @task
    def read_session():
        return [query("SHOW work_mem"), translation.get_language()]

    @task
    async def aread_session():
        return [await sync_to_async(query)("SHOW work_mem"), translation.get_language()]

    @task
    def read_environment():
        from django.conf import settings

        return settings.GREETING
"""
MIDDLEWARE = """
    from contextlib import contextmanager

    from django.db import connection
    from django.utils import translation

    from django_pgqueue import Middleware

    class SessionMiddleware(Middleware):
        @contextmanager
        def wrap_attempt(self, attempt):
            if attempt.context.headers:
                connection.cursor().execute("SET work_mem = '7MB'")
                translation.activate("de")
            yield
"""


@pytest.fixture
def site(project: Project) -> Project:
    """Return a project with the tasks above."""
    project.append("mysite/notes.py", NOTES)
    project.append("mysite/tasks.py", TASKS)
    project.append(
        "mysite/settings.py", "DEBUG = False\nALLOWED_HOSTS = ['*']\nINSTALLED_APPS += ['audit']\n"
    )
    project.append("audit/__init__.py", "")
    return project


def run_tasks(site: Project, names: list[str], *flags: str) -> list[Any]:
    """Run the tasks in order in one slot, and return their results."""
    site.shell("from mysite.tasks import *\n" + "\n".join(f"{name}.enqueue()" for name in names))
    site.manage("runworker", "--batch", "--concurrency", "1", *flags)
    return [result for (result,) in site.sql("SELECT result FROM django_pgqueue_job ORDER BY id")]


def read_notes(site: Project, what: str | None = None) -> list[dict[str, Any]]:
    notes = map(json.loads, (site.folder / "notes").read_text().split("\n")[:-1])
    return [note for note in notes if what in (None, note["what"])]


@pytest.mark.nightly_variants
@both_pools
@pytest.mark.parametrize("module", ["audit/tasks.py", "mysite/urls.py"])
def test_receivers_get_every_signal_once_with_the_exception(site: Project, pool: str, module: str) -> None:
    site.append(module, RECEIVERS)
    names = ["succeed", "raise_error", "raise_error_later"]
    run_tasks(site, names, "--pool", pool)

    assert [note["task"] for note in read_notes(site, "task_started")] == names
    assert [
        (note["task"], note["error"], note["has_task_frame"]) for note in read_notes(site, "task_finished")
    ] == [
        ("succeed", "None", False),
        ("raise_error", "Unpicklable('sync')", True),
        ("raise_error_later", "Unpicklable('async')", True),
    ]
    assert len(read_notes(site, "job_failed")) == 2
    notes = read_notes(site)
    lifecycle = [*notes[:2], *notes[-2:]]
    assert [note["what"] for note in lifecycle] == [
        "worker_started",
        "worker_process_started",
        "worker_process_stopped",
        "worker_stopped",
    ]
    ((worker,),) = site.sql("SELECT DISTINCT worker_ids[1] FROM django_pgqueue_job")
    assert {note["worker"] for note in lifecycle} == {worker}
    assert len({note["pid"] for note in notes[1:-1]}) == 1
    assert (notes[0]["pid"] == notes[1]["pid"]) == (pool == "threads")


def test_replaced_child_sends_its_signals_before_it_exits(site: Project) -> None:
    site.append("audit/tasks.py", RECEIVERS)
    run_tasks(site, ["raise_error"] * 2, "--pool", "processes", "--max-tasks-per-child", "1")

    finished = read_notes(site, "task_finished")
    assert [(note["error"], note["has_task_frame"]) for note in finished] == [
        ("Unpicklable('sync')", True)
    ] * 2
    for pid in [note["pid"] for note in finished]:
        assert [note["what"] for note in read_notes(site) if note["pid"] == pid] == [
            "worker_process_started",
            "task_started",
            "task_finished",
            "job_failed",
            "worker_process_stopped",
        ]


def test_another_child_sends_the_signals_of_a_crashed_child(site: Project) -> None:
    site.append("audit/tasks.py", RECEIVERS)
    run_tasks(site, ["crash"], "--pool", "processes")

    (note,) = read_notes(site, "task_finished")
    assert note["error"] == "JobCrashed('the process that ran the job ended with exit code 3')"
    (failed,) = read_notes(site, "job_failed")
    assert failed["pid"] == read_notes(site, "worker_process_started")[1]["pid"]


@pytest.mark.nightly
@both_pools
def test_batch_worker_sends_every_signal_although_the_receiver_is_slow(site: Project, pool: str) -> None:
    site.append("audit/tasks.py", RECEIVERS)
    site.append(
        "audit/tasks.py", "import time\ntask_finished.connect(lambda **kwargs: time.sleep(0.2), weak=False)"
    )
    run_tasks(site, ["succeed"] * 60, "--pool", pool)
    assert len(read_notes(site, "task_finished")) == 60


def test_child_imports_a_module_in_an_import_cycle_only_once(site: Project) -> None:
    site.append("audit/tasks.py", RECEIVERS)
    site.append("audit/tasks.py", "from audit.services import helper\n")
    site.append("audit/services.py", "import audit.tasks\nhelper = None\n")
    run_tasks(site, ["succeed"], "--pool", "processes")
    assert len(read_notes(site, "task_finished")) == 1


@pytest.mark.nightly_variants
@both_pools
def test_exception_in_a_receiver_appears_in_the_default_output(site: Project, pool: str) -> None:
    site.append(
        "audit/tasks.py",
        """
        from django_pgqueue.signals import worker_process_started

        def load_model(**kwargs):
            raise FileNotFoundError("model.bin")

        worker_process_started.connect(load_model)
        """,
    )
    site.shell("from mysite.tasks import succeed; succeed.enqueue()")
    output = site.manage("runworker", "--batch", "--concurrency", "1", "--pool", pool)
    assert output.count("The signal receiver load_model raised an exception") == 1
    assert "FileNotFoundError: model.bin" in output


def test_worker_answers_probes_and_claims_nothing_if_stopped_during_a_start_receiver(site: Project) -> None:
    site.append(
        "audit/tasks.py",
        """
        import os, time

        from django_pgqueue.signals import worker_process_started

        def load_model(**kwargs):
            print("Loading.")
            while not os.path.exists("loaded"):
                time.sleep(0.02)

        worker_process_started.connect(load_model)
        """,
    )
    site.shell("from mysite.tasks import succeed; succeed.enqueue()")
    with site.start("runworker", "--health-port", "127.0.0.1:0") as worker:
        try:
            url = re.search(r"http://\S+/healthz", worker.stdout.readline())[0]
            next(line for line in worker.stdout if line == "Loading.\n")
            with urlopen(url, timeout=30) as response:
                assert response.status == 200
        finally:
            worker.send_signal(signal.SIGTERM)
            (site.folder / "loaded").touch()
            worker.communicate(timeout=60)
    assert site.sql("SELECT state, generation FROM django_pgqueue_job") == [("ready", 0)]


@pytest.mark.nightly_variants
@both_pools
def test_timeout_reaches_the_coroutine_and_the_receivers(site: Project, pool: str) -> None:
    site.append("audit/tasks.py", RECEIVERS)
    run_tasks(site, ["overrun"], "--pool", pool)

    assert [note["value"] for note in read_notes(site, "cleaned up")] == [1]
    (note,) = read_notes(site, "task_finished")
    assert note["error"] == "JobTimeout('the job ran for longer than its timeout of 0.3 s')"


@pytest.mark.nightly_variants
@both_pools
def test_only_async_tasks_share_the_event_loop(site: Project, pool: str) -> None:
    names = ["count_loops", "use_async_to_sync", "count_loops"]
    assert run_tasks(site, names, "--pool", pool) == [1, False, 1]


@pytest.mark.nightly_variants
@both_pools
def test_queries_in_to_thread_leak_no_connections(site: Project, pool: str) -> None:
    connection_counts = run_tasks(site, ["query_in_threads"] * 30, "--pool", pool)
    assert max(connection_counts) < 12


@pytest.mark.nightly_variants
@both_pools
def test_middleware_changes_the_session_of_its_own_job_only(site: Project, pool: str) -> None:
    site.append("mysite/middleware.py", MIDDLEWARE)
    site.append(
        "mysite/settings.py",
        'TASKS["default"]["OPTIONS"]["MIDDLEWARE"] = ["mysite.middleware.SessionMiddleware"]',
    )
    names = [
        f"{name}{options}"
        for name in ("read_session", "aread_session")
        for options in (".using(headers={'change': 1})", "")
    ]
    assert run_tasks(site, names, "--pool", pool) == [["7MB", "de"], ["4MB", "en-us"]] * 2


def replace_in_file(site: Project, path: str, old: str, new: str) -> None:
    file = site.folder / path
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))


def test_children_start_under_django_configurations(site: Project) -> None:
    """The import hook is a stand-in, because that of django-configurations 2.5 needs the removed `load_module()`."""
    (site.folder / "configurations").mkdir()
    site.append("configurations/__init__.py", "")
    site.append(
        "configurations/importer.py", "installed = []\ndef install():\n    installed.append('hello')\n"
    )
    site.append(
        "mysite/settings.py", "from configurations.importer import installed\nGREETING = installed[0]\n"
    )
    replace_in_file(
        site,
        "manage.py",
        "from django.core.management import",
        "os.environ['DJANGO_CONFIGURATION'] = 'Production'; from configurations.importer import install; install();"
        " from django.core.management import",
    )
    assert run_tasks(site, ["read_environment"], "--pool", "processes") == ["hello"]


def test_child_initializer_runs_before_the_settings_are_loaded(site: Project) -> None:
    site.append("mysite/startup.py", "secrets = {}\ndef load_secrets():\n    secrets['greeting'] = 'hello'\n")
    site.append(
        "mysite/settings.py",
        """
        from mysite.startup import secrets

        GREETING = secrets["greeting"]
        TASKS["default"]["OPTIONS"]["CHILD_INITIALIZER"] = "mysite.startup.load_secrets"
        """,
    )
    replace_in_file(
        site, "manage.py", "    main()", "    import mysite.startup; mysite.startup.load_secrets(); main()"
    )
    assert run_tasks(site, ["read_environment"], "--pool", "processes", "--no-preload") == ["hello"]


def test_misspelled_child_initializer_is_a_usage_error(site: Project) -> None:
    site.append(
        "mysite/settings.py", 'TASKS["default"]["OPTIONS"]["CHILD_INITIALIZER"] = "mysite.notes.nope"'
    )
    with site.start("runworker", "--batch", "--pool", "processes", "--no-preload") as worker:
        output, _ = worker.communicate(timeout=60)
    assert worker.returncode == 2
    assert "CHILD_INITIALIZER 'mysite.notes.nope' cannot be imported" in output


def test_worker_is_not_ready_while_no_child_can_start(site: Project) -> None:
    site.append("mysite/startup.py", "import os\ndef prepare():\n    assert os.path.exists('fixed')\n")
    site.append(
        "mysite/settings.py", 'TASKS["default"]["OPTIONS"]["CHILD_INITIALIZER"] = "mysite.startup.prepare"'
    )
    flags = ("--pool", "processes", "--no-preload", "-c", "1", "--health-port", "127.0.0.1:0")
    with site.start("runworker", *flags) as worker:
        try:
            url = re.search(r"http://\S+/readyz", worker.stdout.readline())[0]

            def probe() -> tuple[int, str]:
                try:
                    with urlopen(url, timeout=30) as response:
                        return response.status, response.read().decode()
                except HTTPError as error:
                    with error:
                        return error.code, error.read().decode()

            error = next(line for line in worker.stdout if "A child process ended with exit code 1" in line)
            assert all(
                remedy in error for remedy in ("worker_started", "--pool threads", "CHILD_INITIALIZER")
            )
            assert probe() == (503, "the worker has no slot that can run jobs, or cannot log in\n")
            (site.folder / "fixed").touch()
            until(lambda: probe()[0] == 200, "the worker is ready")
        finally:
            worker.send_signal(signal.SIGTERM)
            worker.communicate(timeout=60)


def test_spawned_child_of_another_version_takes_no_job(project: Project) -> None:
    project.shell("from mysite.tasks import succeed; succeed.enqueue()")
    manage = project.folder / "manage.py"  # Only the worker runs main().
    older = "def main():\n    import django_pgqueue; django_pgqueue.__version__ = '0.0.9'"
    manage.write_text(manage.read_text().replace("def main():", older))
    with project.start("runworker", "--no-preload", "--batch") as worker:
        try:
            message = next((line for line in worker.stdout if "Restart the worker." in line), "")
        finally:
            worker.terminate()
            worker.communicate()
    assert "has changed from 0.0.9 (protocol 3) to" in message
    assert project.sql("SELECT state, attempts FROM django_pgqueue_job") == [("ready", 0)]
