"""What the children of a worker with `--preload` inherit from the project's import."""

import sys
from typing import Any

import pytest

from testproject.lab.waiting import until

from .project import Project

pytestmark = [
    pytest.mark.startup,
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="--preload requires Linux"),
]

PRELOAD = ("runworker", "--pool", "processes", "--preload")


def run_in_two_children(project: Project, source: str) -> tuple[list[Any], str]:
    """Run the source's task `probe` in a child and in its replacement. Return the results and the worker's output."""
    project.append("mysite/tasks.py", source)
    project.sql(
        "INSERT INTO django_pgqueue_job (task) VALUES ('mysite.tasks.probe'), ('mysite.tasks.probe') RETURNING id"
    )
    output = project.manage(*PRELOAD, "--batch", "-c1", "--max-tasks-per-child=1")
    jobs = project.sql("SELECT state, result FROM django_pgqueue_job ORDER BY id")
    assert [state for state, _ in jobs] == ["done", "done"], output
    assert "Traceback" not in output
    return [result for _, result in jobs], output


@pytest.mark.compat
def test_project_is_imported_once_and_each_child_exits_normally(project: Project) -> None:
    (first, second), output = run_in_two_children(
        project,
        """
        import atexit, os, random, tempfile, threading

        print("Imported.", end="")
        folder = tempfile.TemporaryDirectory()
        events = []
        atexit.register(lambda: print(f"Sent {events}.", end=""))

        @task
        def probe():
            if not os.path.exists("has_run"):
                open("has_run", "w").close()
                threading.Timer(0.1, events.append, ["late"]).start()
            else:
                events.append("last")
            return {"pid": os.getpid(), "random": random.random()}

        atexit.register(lambda: events and print("Has folder:", os.path.isdir(folder.name)))
        """,
    )
    assert first["pid"] != second["pid"] and first["random"] != second["random"]
    texts = ("Imported.", "Sent ['late'].", "Sent ['last'].", "Has folder: True")
    assert [output.count(text) for text in texts] == [1, 1, 1, 2], output


@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", [True, False])
def test_children_inherit_no_database_or_cache_connection(project: Project, pool: bool) -> None:
    project.append(
        "mysite/caches.py",
        """
        import socket

        from django.core.cache.backends.dummy import DummyCache

        class Collected(DummyCache):
            def get(self, key):
                self.socket, self.cycle = socket.socket(), self
                return self.socket

        class Closed(DummyCache):
            socket = socket.socket()

            def get(self, key):
                return self.socket

            def close(self):
                self.socket.close()
        """,
    )
    project.append(
        "mysite/settings.py",
        f"""
        DATABASES["default"]["OPTIONS"] = {{"pool": {pool}}}
        CACHES = {{"default": {{"BACKEND": "mysite.caches.Collected"}}, "other": {{"BACKEND": "mysite.caches.Closed"}}}}
        """,
    )
    results, _ = run_in_two_children(
        project,
        """
        import os
        from pathlib import Path

        from django.core.cache import caches
        from django.db import connection

        connection.ensure_connection()
        descriptors = {alias: caches[alias].get("").fileno() for alias in caches}
        descriptors["database"] = connection.connection.fileno()
        sockets = {name: os.readlink(f"/proc/self/fd/{number}") for name, number in descriptors.items()}

        @task
        def probe():
            connection.cursor().execute("SELECT 1")
            folders = [Path(f"/proc/{pid}/fd") for pid in (os.getpid(), os.getppid())]
            files = {link.resolve().name for folder in folders for link in folder.iterdir()}
            return [name for name, socket in sockets.items() if socket in files]
        """,
    )
    assert results == [[], []]


def test_sentry_and_opentelemetry_deliver_the_last_events_of_a_child(project: Project) -> None:
    pytest.importorskip("sentry_sdk")
    pids, output = run_in_two_children(
        project,
        """
        import os

        import sentry_sdk
        from opentelemetry.sdk.trace import TracerProvider, export

        class BufferingTransport(sentry_sdk.Transport):
            events = []

            def capture_envelope(self, envelope):
                self.events += filter(None, [envelope.get_event()])

            def flush(self, timeout, callback=None):
                while self.events:
                    print(self.events.pop().get("message"))

        sentry_sdk.init("http://key@localhost/1", transport=BufferingTransport, auto_enabling_integrations=False)
        provider = TracerProvider()
        exporter = export.ConsoleSpanExporter()
        provider.add_span_processor(export.BatchSpanProcessor(exporter, schedule_delay_millis=600_000))

        @task
        def probe():
            sentry_sdk.capture_message(f"event of {os.getpid()}")
            provider.get_tracer("mysite").start_span(f"span of {os.getpid()}").end()
            return os.getpid()
        """,
    )
    assert [output.count(f"{kind} of {pid}") for pid in pids for kind in ("event", "span")] == [1] * 4


def test_children_inherit_settings_that_the_projects_own_command_has_loaded(project: Project) -> None:
    (project.folder / "manage.py").write_text("")
    project.append(
        "manage.py",
        """
        from django.conf import settings
        from django.core.management import execute_from_command_line

        if __name__ == "__main__":
            from mysite import settings as values

            settings.configure(**{name: value for name, value in vars(values).items() if name.isupper()})
            execute_from_command_line()
        """,
    )
    assert run_in_two_children(project, "@task\ndef probe():\n    return 1\n")[0] == [1, 1]


@pytest.mark.nightly
def test_slow_start_of_the_worker_does_not_count_against_its_children(project: Project) -> None:
    source = """
        import time

        from django_pgqueue.signals import worker_started
        from django_pgqueue.worker.pools import processes

        processes.NO_CHILD_TIMEOUT_SECONDS = 5
        worker_started.connect(lambda **kwargs: time.sleep(5.1), weak=False)

        @task
        def probe():
            return 1
    """
    assert run_in_two_children(project, source)[0] == [1, 1]


def test_memory_total_counts_shared_pages_once(project: Project) -> None:
    project.append("mysite/tasks.py", "model = b'x' * (300 << 20)\n")
    query = (
        "SELECT memory_mb, child_memory_mb FROM django_pgqueue_worker"
        " WHERE child_memory_mb > 0 AND seen_at > started_at + interval '1 s'"
    )
    with project.start(*PRELOAD, "-c4", "--lease=2") as worker:
        try:
            until(lambda: project.sql(query), "the worker has measured its children")
            ((total, largest_child),) = project.sql(query)
        finally:
            worker.kill()
    assert 300 < largest_child < total < 600
