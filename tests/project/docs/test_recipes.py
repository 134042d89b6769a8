"""What docs/recipes.md says of mails on final failure holds for a real worker, in a project into which it is pasted."""

from __future__ import annotations

import re
from email import message_from_bytes, policy
from pathlib import Path

import pytest

from tests.support.stage import Stage

PAGE = (Path(__file__).parents[3] / "docs/recipes.md").read_text()
SECTION = PAGE.partition("## Send a message on final failure\n")[2].partition("\n## ")[0]
SETTINGS, RECEIVERS, APPS = re.findall(r"^```python\n(.*?)```", SECTION, re.DOTALL | re.MULTILINE)
SIGNAL_SETTINGS = SETTINGS.replace('["console", "mail"]', '["console"]')
INSTALLED = (
    "from tests.integration.processes.settings import *\n\nINSTALLED_APPS = [*INSTALLED_APPS, 'shop']\n"
)


@pytest.mark.parametrize(
    ("settings", "subject"),
    [
        (SETTINGS, "failed, for good: tests.worker.tasks.Deliberate: always"),
        (SIGNAL_SETTINGS, "tests.worker.tasks.fail has failed"),
    ],
    ids=["by the log", "by the signal"],
)
def test_a_job_that_has_failed_for_good_is_one_mail_with_the_exception(
    stage: Stage, tmp_path: Path, settings: str, subject: str
) -> None:
    app = tmp_path / "shop"
    app.mkdir()
    (app / "__init__.py").touch()
    (app / "apps.py").write_text(APPS if settings == SIGNAL_SETTINGS else "")
    (app / "receivers.py").write_text(RECEIVERS)
    (tmp_path / "pasted.py").write_text(INSTALLED + settings)
    job = stage.enqueue("tests.worker.tasks.fail", max_attempts=2)
    worker = stage.worker(
        *("--concurrency", "1", "--max-tasks", "2"),
        wait=False,
        settings={"tasks": {"TASK_MODULES": ["tests.worker.tasks"]}},
        env={
            "DJANGO_SETTINGS_MODULE": "pasted",
            "PYTHONPATH": str(tmp_path),
            "SHOP_FILES": str(tmp_path),
        },
    )
    assert worker.wait() == 0, worker.output
    assert stage.brief(job) == ("failed", 2, 2)
    (file,) = (tmp_path / "mails").iterdir()
    mail = message_from_bytes(file.read_bytes(), policy=policy.default)
    assert mail["To"] == "anna@example.com"
    assert mail["Subject"].endswith(subject)
    body = mail.get_body()
    assert body is not None
    assert "in fail" in body.get_content() and "always" in body.get_content()
