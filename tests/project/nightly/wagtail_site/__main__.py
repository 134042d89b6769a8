"""Check that a new Wagtail site can run its background tasks on this backend with a real worker.

Run `python -m tests.project.nightly.wagtail_site`. The site uses the current Python and Django versions. The
exit code is 1 if a task does not finish or does not have its expected effect.
"""

import json
import os
import shutil
import subprocess
import sys
import venv
from pathlib import Path
from tempfile import TemporaryDirectory

import django
from psycopg.conninfo import conninfo_to_dict

from testproject import embedded
from testproject.lab.processes import Process
from testproject.lab.target import Target, temporary_database

HERE = Path(__file__).parent
ROOT = HERE.parents[3]


def main() -> None:
    """Create and test the site in a temporary directory and database."""
    server = embedded.database_url(ROOT / ".pgdata", os.environ.get("PGQUEUE_DATABASE_URL", ""))
    with (
        TemporaryDirectory(prefix="wagtail-") as folder,
        temporary_database(Target(params=conninfo_to_dict(server))) as database,
    ):
        bin_dir = install(Path(folder, "venv"))
        run_worker_and_editor(bin_dir, make_site(bin_dir, Path(folder, "site")), database)


def install(folder: Path) -> Path:
    """Install this package and the newest compatible Wagtail in a new environment. Return its bin directory."""
    venv.create(folder, with_pip=True)
    bin_dir = folder / "bin"
    pip = [bin_dir / "python", "-m", "pip", "install", "--quiet"]
    subprocess.run([*pip, f"{ROOT}[binary]", "wagtail", f"Django=={django.get_version()}"], check=True)
    return bin_dir


def make_site(bin_dir: Path, folder: Path) -> Path:
    """Create a site from Wagtail's project template and add the queue settings."""
    folder.mkdir()
    subprocess.run([bin_dir / "wagtail", "start", "cms", "."], cwd=folder, check=True)
    for name in ("queue_settings.py", "editor.py"):
        shutil.copy(HERE / name, folder)
    shutil.copy(ROOT / "testproject/lab/waiting.py", folder)
    return folder


def run_worker_and_editor(bin_dir: Path, site: Path, database: Target) -> None:
    """Run editor.py alongside a worker. If either fails, exit with the end of the worker's log."""
    env = {
        **{name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "DJANGO_"))},
        "DJANGO_SETTINGS_MODULE": "queue_settings",
        "SITE_DATABASE": json.dumps(database.settings()),
    }
    python = bin_dir / "python"
    for command in (["check", "--fail-level", "WARNING"], ["migrate", "--verbosity", "0"]):
        subprocess.run([python, "manage.py", *command], cwd=site, env=env, check=True)
    command = [python, "manage.py", "runworker"]
    with Process("the worker", command, log=site / "worker.log", env=env, cwd=site) as worker:
        worker.wait_for_output("; lease ")
        editor = subprocess.run([python, "editor.py"], cwd=site, env=env)
        worker.stop()
        code = worker.wait(60)
        if editor.returncode or code:
            sys.exit(
                f"editor.py exited with code {editor.returncode}, the worker with {code}:\n{worker.last_lines}"
            )


if __name__ == "__main__":
    main()
