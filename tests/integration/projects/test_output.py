"""A worker discards the output that it cannot write, and loses no other output."""

import os
import resource
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from textwrap import dedent
from typing import IO, Any

import pytest

from testproject.lab.waiting import until

from .project import Project

pytestmark = pytest.mark.compat

buffering = pytest.mark.parametrize("flags", [[], ["-u"]], ids=["buffered", "unbuffered"])

PROLOGUE = """
import sys
from django_pgqueue.worker.process.streams import discard_unwritable_output, enable_line_buffering
discard_unwritable_output()
enable_line_buffering()
"""
TASKS = """
    import sys

    @task(max_attempts=1)
    def talk():
        print("to stdout")
        print("to stderr", file=sys.stderr)
"""


@contextmanager
def start_script(flags: list[str], source: str, stdout: Any = subprocess.PIPE) -> Iterator[subprocess.Popen]:
    command = [sys.executable, *flags, "-c", PROLOGUE + dedent(source)]
    env = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    with subprocess.Popen(command, stdout=stdout, stderr=subprocess.PIPE, env=env, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def open_closed_pipe() -> Iterator[IO[bytes]]:
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as pipe:
        yield pipe


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    "options",
    [["--no-preload", "--max-tasks-per-child=1"], ["--preload"], ["--pool=threads"]],
    ids=["spawned", "forked", "threads"],
)
def test_jobs_that_print_succeed_after_the_pipe_is_closed(project: Project, options: list[str]) -> None:
    project.append("mysite/tasks.py", TASKS)
    with project.start("runworker", "--concurrency=1", "-v2", *options) as worker:
        try:
            assert "Worker" in worker.stdout.readline()
            worker.stdout.close()
            project.append("mysite/settings.py", "print('Each spawned child prints this.', flush=True)")
            project.shell("from mysite.tasks import talk; [talk.enqueue() for _ in range(3)]")
            finished = "SELECT state FROM django_pgqueue_job WHERE task ~ 'talk' AND finished_at IS NOT NULL"
            until(lambda: len(project.sql(finished)) == 3, "the jobs have finished")
            assert project.sql(finished) == [("done",)] * 3
            worker.terminate()
            assert worker.wait(60) == 0
        finally:
            worker.kill()


@buffering
def test_output_to_a_closed_pipe_is_discarded(flags: list[str]) -> None:
    with open_closed_pipe() as pipe, start_script(flags, "print('lost'); print(end='too')", pipe) as process:
        assert (process.stderr.read(), process.wait()) == ("", 0)


@buffering
def test_output_resumes_when_the_file_can_grow_again(flags: list[str], tmp_path: Path) -> None:
    source = f"""
        import resource
        print("before")
        limits = resource.getrlimit({resource.RLIMIT_FSIZE})
        resource.setrlimit({resource.RLIMIT_FSIZE}, (0, limits[1]))
        print("lost")
        resource.setrlimit({resource.RLIMIT_FSIZE}, limits)
        print("after")
    """
    with (tmp_path / "log").open("wb") as log, start_script(flags, source, log) as process:
        assert (process.stderr.read(), process.wait()) == ("", 0)
    assert (tmp_path / "log").read_text() == "before\nafter\n"


@buffering
def test_slow_reader_loses_nothing(flags: list[str]) -> None:
    source = """
        import select, threading, time

        def report_full_pipe():
            while select.select([], [1], [], 0)[1]:
                time.sleep(0.01)
            print("full", file=sys.stderr)

        threading.Thread(target=report_full_pipe).start()
        for number in range(2000):
            print(f"{number:999}")
    """
    with start_script(flags, source) as process:
        assert process.stderr.readline() == "full\n"
        assert [int(line) for line in process.stdout] == list(range(2000))


@pytest.mark.nightly_variants
@buffering
@pytest.mark.parametrize("error", ["TimeoutError('late')", "OSError(errno.ETIMEDOUT, 'late')"])
def test_alarm_interrupts_a_blocked_print(flags: list[str], error: str) -> None:
    source = f"""
        import errno, os, signal

        def raise_timeout(signum, frame):
            raise {error}

        signal.signal(signal.SIGALRM, raise_timeout)
        try:
            signal.setitimer(signal.ITIMER_REAL, 0.2)
            while True:
                print("x" * 999)
        except TimeoutError:
            os._exit(7)
    """
    with start_script(flags, source) as process:
        assert process.wait(30) == 7


@buffering
def test_output_during_the_exit_appears(flags: list[str]) -> None:
    source = """
        import atexit

        class Late:
            def __del__(self, write=sys.stdout.write):
                write("from a finalizer")

        sys.late = Late()
        atexit.register(print, "from a handler")
    """
    with start_script(flags, source) as process:
        assert process.communicate(timeout=30) == ("from a handler\nfrom a finalizer", "")
