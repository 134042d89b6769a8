"""The forked children of a Celery project behave as those of Celery's prefork worker, which runs some of the tests."""

import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from textwrap import dedent

import psutil
import pytest

from testproject.lab.waiting import until

from .project import Project

pytestmark = [
    pytest.mark.slow,
    pytest.mark.compat,
    pytest.mark.skipif(sys.platform != "linux", reason="--preload requires Linux"),
]

Run = Callable[..., list[str]]

APP = """
    import atexit, logging.handlers, multiprocessing, os, sys, threading, time
    from pathlib import Path

    from celery import Celery, signals

    app = Celery("mysite")
    app.config_from_object("django.conf:settings", namespace="CELERY")
    signals.setup_logging.connect(lambda **kwargs: None, weak=False)

    def note(text):
        with open("notes", "a") as file:
            print(text, file=file)

    @app.task
    def run_probe(number):
        note(probe(number))

    @signals.worker_ready.connect
    def send_tasks(**kwargs):
        for number in range(int(Path("count").read_text())):
            run_probe.delay(number)
"""

SETTINGS = """
    import sys

    INSTALLED_APPS += ["django_pgqueue.contrib.celery"]
    TASKS["default"]["QUEUES"] = []
    CELERY_BROKER_URL = "memory://" if "worker" in sys.argv else "pgqueue://"
    CELERY_BROKER_TRANSPORT_OPTIONS = {"polling_interval": 0.05} if "worker" in sys.argv else {}
    CELERY_WORKER_MAX_TASKS_PER_CHILD = 1
"""

CELERY_COMMAND = """
    from django.core.management import BaseCommand

    from mysite.celery import app

    class Command(BaseCommand):
        def handle(self, **options):
            app.worker_main(["worker", "-c1", "--prefetch-multiplier=100"])
"""


def read_lines(file: Path) -> list[str]:
    return file.read_text().split("\n")[:-1] if file.exists() else []


@pytest.fixture
def run(project: Project) -> Run:
    """Return a function that runs the source's `probe(number)` in `count` children, and returns their notes."""
    project.append("mysite/__init__.py", "from .celery import app as celery_app\n")
    project.append("mysite/settings.py", SETTINGS + '    INSTALLED_APPS += ["mysite"]\n')
    project.append("mysite/management/commands/worker.py", CELERY_COMMAND)
    notes = project.folder / "notes"

    def run(command: str, source: str, *, count: int = 3, notes_per_task: int = 1) -> list[str]:
        project.append("mysite/celery.py", dedent(APP) + dedent(source))
        project.append("count", str(count))
        with project.start(*command.split()) as worker:
            try:
                until(
                    lambda: len(read_lines(notes)) >= count * notes_per_task or worker.poll() is not None,
                    lambda: f"the tasks have run: {read_lines(notes)}",
                )
            finally:
                worker.terminate()
            output, _ = worker.communicate()
        assert "Traceback" not in output, output
        return read_lines(notes)

    return run


OURS = "runworker -c1"
both_workers = pytest.mark.parametrize("command", [OURS, pytest.param("worker", marks=pytest.mark.nightly)])


@both_workers
def test_exit_handler_from_before_the_fork_runs_only_in_the_worker(run: Run, command: str) -> None:
    source = """
        Path("key").touch()
        atexit.register(lambda: (note("removed"), Path("key").unlink()))

        def probe(number):
            return Path("key").exists()
    """
    assert run(command, source) == ["True", "True", "True", "removed"]


def test_exit_handlers_from_after_the_fork_run(run: Run, project: Project) -> None:
    source = """
        import tempfile

        inherited = tempfile.TemporaryDirectory(dir=".")
        os.register_at_fork(after_in_child=lambda: atexit.register(note, "from a fork hook"))
        folders = []

        def probe(number):
            atexit.register(note, "from a task")
            folders.append(tempfile.TemporaryDirectory(dir=".", prefix="own"))
            if (pid := os.fork()) == 0:
                os._exit(atexit._ncallbacks() > 0)  # A task's own fork keeps the handlers.
            return f"{os.path.isdir(inherited.name)} {os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])}"
    """
    notes = run(OURS, source, count=2, notes_per_task=3)
    assert notes.count("True 1") == notes.count("from a task") == 2
    assert notes.count("from a fork hook") >= 2  # The last child may have run no task.
    assert list(project.folder.glob("own*")) == []


def test_child_flushes_logging_sentry_and_opentelemetry(run: Run) -> None:
    source = """
        import sentry_sdk
        from opentelemetry import _logs, metrics, trace

        class Buffer(logging.Handler, sentry_sdk.Transport):
            def __init__(self, kind):
                logging.Handler.__init__(self)
                self.kind = kind

            def force_flush(self, *args, **kwargs):
                if self.kind in unflushed:
                    unflushed.remove(self.kind)
                    note(self.kind)

            flush = capture_envelope = force_flush
            emit = id

        unflushed = set()
        signals.worker_init.connect(lambda **kwargs: logging.root.addHandler(Buffer("logging")), weak=False)
        sentry_sdk.init("http://key@localhost/1", transport=Buffer("sentry"), auto_enabling_integrations=False)

        from opentelemetry.sdk._logs import LoggerProvider
        from opentelemetry.sdk.metrics import MeterProvider
        from opentelemetry.sdk.trace import TracerProvider

        for install, provider in [
            (_logs.set_logger_provider, LoggerProvider()),
            (metrics.set_meter_provider, MeterProvider()),
            (trace.set_tracer_provider, TracerProvider()),
        ]:
            provider.force_flush = Buffer(type(provider).__name__).force_flush
            install(provider)

        def probe(number):
            unflushed.update(["logging", "sentry", "LoggerProvider", "MeterProvider", "TracerProvider"])
            return "ran"
    """
    notes = run(OURS, source, count=1, notes_per_task=6)
    assert notes == ["ran", "logging", "sentry", "TracerProvider", "MeterProvider", "LoggerProvider"]


def test_new_child_continues_the_current_log_file(run: Run, project: Project) -> None:
    """Celery's children do so only if the main process writes to the same file, and so has rotated it too."""
    project.append("size.log", "x" * 90 + "\n")
    project.append("time.log", "long ago\n")
    # One hourly rotation is overdue. If the age were a whole number of hours, the next would fall during the test.
    os.utime(project.folder / "time.log", (0, time.time() - 1.5 * 3600))
    project.append(
        "mysite/settings.py",
        """
        LOGGING = {
            "version": 1,
            "disable_existing_loggers": False,
            "handlers": {
                "size": {
                    "class": "logging.handlers.RotatingFileHandler",
                    "filename": "size.log",
                    "maxBytes": 100,
                    "backupCount": 9,
                },
                "time": {"class": "logging.handlers.TimedRotatingFileHandler", "filename": "time.log"},
            },
            "loggers": {"shop": {"handlers": ["size", "time"]}},
        }
        """,
    )
    source = """
        def probe(number):
            logging.getLogger("shop").error("a line of task %s", number)
    """
    run(OURS, source)
    for name in ("size.log", "time.log"):
        assert read_lines(project.folder / name) == [f"a line of task {number}" for number in range(3)]


def test_log_file_that_each_child_writes_to_is_still_rotated_on_time(run: Run, project: Project) -> None:
    source = """
        @signals.worker_init.connect
        def add_handler(**kwargs):
            global handler, deadline
            handler = logging.handlers.TimedRotatingFileHandler("time.log", when="H")
            deadline = handler.rolloverAt

        def probe(number):
            os.utime("time.log", (0, deadline - 60))  # As if this child had logged shortly before the deadline.
            return handler.rolloverAt - deadline
    """
    assert run(OURS, source) == ["0"] * 3


@both_workers
def test_after_fork_hooks_run(run: Run, command: str) -> None:
    source = """
        queue, hooks = multiprocessing.Queue(), []
        logger = logging.getLogger("shop")
        logger.addHandler(logging.handlers.QueueHandler(queue))
        app.on_after_fork.connect(lambda **kwargs: hooks.append("forked"), weak=False)

        @signals.worker_init.connect
        def start_listener(**kwargs):
            app.pool  # Celery registers its hook when it creates this.
            logger.error("at startup")
            queue.get()
            threading.Thread(target=lambda: [note(queue.get().msg) for _ in range(3)], daemon=True).start()

        def probe(number):
            logger.error("logged")
            if "worker" in sys.argv:  # Celery's children exit without waiting for the queue's thread.
                queue.close()
                queue.join_thread()
            return hooks
    """
    assert sorted(run(command, source, notes_per_task=2)) == ["['forked']"] * 3 + ["logged"] * 3


def test_child_is_replaced_after_a_soft_time_limit(run: Run) -> None:
    source = """
        from celery.exceptions import SoftTimeLimitExceeded
        from django.core.cache import caches

        app.conf.task_annotations = {"*": {"soft_time_limit": 2}}
        clients = []

        def probe(number):
            clients.append(caches["default"])
            try:
                while number == 1:
                    time.sleep(0.01)
            except SoftTimeLimitExceeded:
                pass
            return len(clients)
    """
    assert run(f"{OURS} --max-tasks-per-child=9", source, count=4) == ["1", "2", "1", "2"]


@both_workers
def test_daemon_process_of_the_worker_outlives_its_children(run: Run, command: str) -> None:
    source = """
        import psutil

        daemon = multiprocessing.get_context("fork").Process(target=time.sleep, args=[60], daemon=True)
        signals.worker_init.connect(lambda **kwargs: daemon.start(), weak=False)

        def probe(number):
            if Path("pid").exists():
                previous = int(Path("pid").read_text())
                while psutil.pid_exists(previous):
                    time.sleep(0.01)
            Path("pid").write_text(str(os.getpid()))
            return psutil.Process(daemon.pid).status() != psutil.STATUS_ZOMBIE
    """
    assert run(command, source) == ["True"] * 3


@pytest.mark.parametrize("preload", ["--preload", pytest.param("--no-preload", marks=pytest.mark.nightly)])
def test_children_that_exit_slowly_are_limited_to_one_for_each_slot(project: Project, preload: str) -> None:
    project.append(
        "mysite/tasks.py",
        """
        import os, time
        from pathlib import Path

        from django_pgqueue.signals import worker_process_started, worker_process_stopped

        def note_start(**kwargs):
            with open("children", "a") as file:
                print(os.getpid(), file=file)

        def wait_at_gate(**kwargs):
            while not Path("gate").exists():
                time.sleep(0.01)

        worker_process_started.connect(note_start)
        worker_process_stopped.connect(wait_at_gate)
        """,
    )
    project.sql(
        "INSERT INTO django_pgqueue_job (task) SELECT 'mysite.tasks.succeed' FROM generate_series(1, 8) RETURNING id"
    )
    done = "SELECT id FROM django_pgqueue_job WHERE state = 'done'"
    heartbeats = set()

    def has_sent_more_heartbeats() -> bool:
        heartbeats.update(project.sql("SELECT seen_at FROM django_pgqueue_worker"))
        return len(heartbeats) >= 4

    flags = ("--pool=processes", preload, "-c2", "--max-tasks-per-child=1", "--lease=2")
    with project.start("runworker", *flags) as worker:
        try:
            until(lambda: len(project.sql(done)) >= 4, "four children have run a job")
            until(has_sent_more_heartbeats, "the worker has had time to start more children")
            children = read_lines(project.folder / "children")
            assert len(children) == 4 and all(psutil.pid_exists(int(pid)) for pid in children)
            (project.folder / "gate").touch()
            until(lambda: len(project.sql(done)) == 8, "the remaining jobs have run")
        finally:
            worker.kill()
