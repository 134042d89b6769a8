"""The recipes for failure emails work in a real worker."""

from __future__ import annotations

import re
from email import message_from_bytes, policy
from pathlib import Path

import pytest

from tests.support.harness import ProcessHarness

PAGE = (Path(__file__).parents[3] / "docs/howto/recipes.md").read_text()
SECTION = PAGE.partition("## Send an email when a job fails\n")[2].partition("\n## ")[0]
SETTINGS, RECEIVERS, APPS = re.findall(r"^```python\n(.*?)```", SECTION, re.DOTALL | re.MULTILINE)
SIGNAL_SETTINGS = SETTINGS.replace('["console", "mail"]', '["console"]')
BASE_SETTINGS = """
import django
from tests.integration.processes.settings import *

INSTALLED_APPS = [*INSTALLED_APPS, "shop"]
ADMINS = ["anna@example.com"] if django.VERSION >= (6, 0) else [("Anna", "anna@example.com")]
"""


@pytest.mark.parametrize(
    ("settings", "subject"),
    [
        (SETTINGS, r"attempt 2 of 2 failed.*: tests\.worker\.tasks\.Deliberate: always$"),
        (SIGNAL_SETTINGS, r"tests\.worker\.tasks\.fail has failed$"),
    ],
    ids=["logging", "signal"],
)
def test_permanent_failure_sends_one_email_with_traceback(
    harness: ProcessHarness, tmp_path: Path, settings: str, subject: str
) -> None:
    app = tmp_path / "shop"
    app.mkdir()
    (app / "__init__.py").touch()
    (app / "apps.py").write_text(APPS if settings == SIGNAL_SETTINGS else "")
    (app / "receivers.py").write_text(RECEIVERS)
    (tmp_path / "recipe_settings.py").write_text(BASE_SETTINGS + settings)
    job = harness.enqueue("tests.worker.tasks.fail", max_attempts=2)
    worker = harness.worker(
        "--concurrency",
        "1",
        "--max-tasks",
        "2",
        wait=False,
        settings={"tasks": {"TASK_MODULES": ["tests.worker.tasks"]}},
        env={
            "DJANGO_SETTINGS_MODULE": "recipe_settings",
            "PYTHONPATH": str(tmp_path),
            "SHOP_FILES": str(tmp_path),
        },
    )
    assert worker.wait() == 0, worker.output
    assert harness.brief(job) == ("failed", 2, 2)
    (file,) = (tmp_path / "mails").iterdir()
    mail = message_from_bytes(file.read_bytes(), policy=policy.default)
    assert mail["To"] == "anna@example.com"
    assert re.search(subject, mail["Subject"])
    body = mail.get_body()
    assert body is not None
    assert "in fail" in body.get_content() and "always" in body.get_content()
