"""A project that `django-admin startproject` creates, with settings that owe nothing to the test project."""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from textwrap import dedent
from typing import Any

import psycopg
from django.core.management import call_command

from tests.support.forkserver import run_forked
from tests.support.harness import add_no_preload_flag

START_METHOD_PROBE = """
    import os

    IMPORTED_IN = os.getpid()

    @task
    def probe():
        return "spawned" if IMPORTED_IN == os.getpid() else "forked"
"""

TASKS = """
    from datetime import timedelta

    from django_pgqueue import Backoff, Cron, task


    @task(schedule=Cron("0 3 29 2 *", name="leap day"))
    def succeed():
        print("The task has run.")


    @task(max_attempts=2, backoff=Backoff(base=timedelta(milliseconds=1)))
    def fail():
        raise LookupError("no such order")
"""


class Project:
    """A new project called `mysite` that has the queue installed, and tasks in `mysite.tasks`.

    If `forks` is true, `manage()` uses the fork server. `start()` always starts a new interpreter.
    """

    def __init__(self, folder: Path, database_url: str, *, forks: bool = True) -> None:
        self.forks = forks
        self.folder = folder
        self.database_url = database_url
        call_command("startproject", "mysite", str(folder))
        with psycopg.connect(database_url) as connection:
            info = connection.info
            database = {"NAME": info.dbname, "USER": info.user, "PASSWORD": info.password}
            database |= {"HOST": info.host, "PORT": info.port, "ENGINE": "django.db.backends.postgresql"}
        self.append("mysite/tasks.py", TASKS)
        self.append(
            "mysite/settings.py",
            f"""
            DATABASES = {{"default": {database}}}
            INSTALLED_APPS += ["django_pgqueue"]
            TASKS = {{"default": {{"BACKEND": "django_pgqueue.backend.PgQueueBackend"}}}}
            TASKS["default"]["OPTIONS"] = {{"TASK_MODULES": ["mysite.tasks"]}}
            """,
        )

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables of a production server, where output is buffered."""
        ignored = ("DJANGO", "PYTEST", "PYTHONUNBUFFERED")
        return {name: value for name, value in os.environ.items() if not name.startswith(ignored)}

    def append(self, path: str, source: str) -> None:
        """Add source code to the end of a file, which is created if necessary."""
        file = self.folder / path
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("a") as stream:
            stream.write(dedent(source))

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        """Start a `manage.py` command whose standard output and standard error go to one pipe."""
        return subprocess.Popen(
            [sys.executable, *build_command(arguments)],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def manage(self, *arguments: str) -> str:
        """Run a `manage.py` command that must succeed, and return its output."""
        if self.forks:
            command, env = build_command(arguments), self.environment
            done = run_forked(command, env=env, cwd=self.folder, merge_output=True)
            assert done.returncode == 0, done.stdout
            return done.stdout
        with self.start(*arguments) as process:
            try:
                output, _ = process.communicate(timeout=90)
            finally:
                process.kill()
        assert process.returncode == 0, output
        return output

    def shell(self, source: str) -> str:
        """Run Python code in the project, and return its output."""
        return self.manage("shell", "--no-imports", "-c", dedent(source))

    def sql(self, statement: Any) -> list[tuple[Any, ...]]:
        """Return the rows of a query on the project's database."""
        with psycopg.connect(self.database_url) as connection:
            return connection.execute(statement).fetchall()


def build_command(arguments: Sequence[str]) -> list[str]:
    return ["manage.py", *(add_no_preload_flag(arguments) if "runworker" in arguments else arguments)]


def insert_jobs(project: Project, *names: str) -> None:
    """Insert a job with one attempt for each of these tasks in `mysite.tasks`."""
    values = ", ".join(f"('mysite.tasks.{name}', 1)" for name in names)
    project.sql(f"INSERT INTO django_pgqueue_job (task, max_attempts) VALUES {values} RETURNING id")


def add_celery(project: Project) -> None:
    """Give the project a Celery app that uses the queue as its transport."""
    project.append(
        "mysite/settings.py",
        """
        INSTALLED_APPS += ["django_pgqueue.contrib.celery"]
        TASKS["default"]["QUEUES"] = []
        CELERY_BROKER_TRANSPORT = "django_pgqueue.contrib.celery:Transport"
        CELERY_BROKER_URL = "pgqueue://"
        """,
    )
    project.append(
        "mysite/__init__.py",
        """
        from celery import Celery

        celery_app = Celery("mysite")
        celery_app.config_from_object("django.conf:settings", namespace="CELERY")
        """,
    )
