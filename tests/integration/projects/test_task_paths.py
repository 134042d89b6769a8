"""Tests for tasks that have no import path, or more than one."""

import re

import pytest

from .project import Project

pytestmark = pytest.mark.slow

PERIODIC_TASK = """
    from django_pgqueue import Cron, task

    @task(schedule=Cron("@daily"))
    def bill(): ...
"""


def test_check_warns_about_tasks_that_workers_cannot_find(project: Project) -> None:
    project.append(
        "mysite/settings.py", 'TASKS["now"] = {"BACKEND": "django_pgqueue.testing.ImmediateBackend"}'
    )
    project.append(
        "mysite/tasks.py",
        """
        from django.db.transaction import atomic
        from django_pgqueue.compat import Task
        from importlib import import_module

        def send(): ...
        later = task(send)

        def send_with_django(): ...
        django_later = import_module(Task.__module__).task(send_with_django)

        @(lambda function: lambda: function())
        @task(schedule=Cron("@daily"))
        def hidden(): ...

        @task(schedule=Cron("@daily"))
        @atomic
        def decorated(): ...

        def rebound(): ...
        rebound = task(rebound)
        urgent = rebound.using(priority=1)

        def inline(): ...
        immediately = task(backend="now")(inline)
        """,
    )
    names = re.findall(r"W022\) Workers cannot run mysite\.tasks\.(\w+)", project.manage("check"))
    assert names == ["hidden", "send", "send_with_django"]


@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("installed", "expected"),
    [
        (["shop"], "shop"),
        (["mysite.shop"], "mysite.shop"),
        (["mysite", "shop"], "shop"),
        ([], "mysite.shop"),
    ],
)
def test_module_with_two_names_has_one_schedule(
    project: Project, installed: list[str], expected: str
) -> None:
    project.append("mysite/shop/__init__.py", "")
    project.append("mysite/shop/tasks.py", PERIODIC_TASK)
    project.append("mysite/tasks.py", "import shop.tasks, mysite.shop.tasks")
    project.append(
        "mysite/settings.py",
        f"import sys; sys.path.append(str(BASE_DIR / 'mysite')); INSTALLED_APPS += {installed}",
    )
    assert get_scheduled_packages(project) == [expected]


def test_installed_apps_that_share_a_file_keep_their_schedules(project: Project) -> None:
    project.append("shared.py", PERIODIC_TASK)
    names = ["eu.shop", "outlet", "shop"]
    for number, name in enumerate(names):
        folder = name.replace(".", "/")
        config = (
            f"import django.apps\nclass Config(django.apps.AppConfig): name, label = {name!r}, 'app{number}'"
        )
        project.append(f"{folder}/apps.py", config)
        (project.folder / folder / "tasks.py").symlink_to(project.folder / "shared.py")
    project.append("mysite/settings.py", f"INSTALLED_APPS += {names}")
    assert get_scheduled_packages(project) == names


def get_scheduled_packages(project: Project) -> list[str]:
    assert "WARNINGS" not in project.manage("migrate")
    rows = project.sql("SELECT task FROM django_pgqueue_schedule WHERE task ~ 'bill$' ORDER BY task")
    return [path.removesuffix(".tasks.bill") for (path,) in rows]
