"""Let workers of the last release drain 5,000 jobs on the present schema, beside one of the present code.

`python -m tests.project.nightly.last_release`, in a clone that has the tags. The tables are migrated while
the old workers are
at work, as in a deployment. Before the first release the present code stands in for it. The exit code is 1 if a job was
not done, or done twice.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import venv
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory

import django
from psycopg.conninfo import conninfo_to_dict

from testproject import embedded
from testproject.lab.processes import Children
from testproject.lab.target import Target, disposable
from testproject.lab.waiting import until

HERE = Path(__file__).parent
ROOT = HERE.parents[3]
JOBS = 5000
EARLY = 500  # beside these, on the tables of the last release
PATIENCE = timedelta(minutes=5)
LEFT = "SELECT count(*) FROM django_pgqueue_job WHERE finished_at IS NULL"
ENDS = "SELECT state, count(*) FROM django_pgqueue_job GROUP BY state"
SHARES = "SELECT left(worker_ids[cardinality(worker_ids)], 3), count(*) FROM django_pgqueue_job GROUP BY 1"


def main() -> None:
    """Work in a temporary folder and a database of its own; nothing of either is left."""
    server = embedded.database_url(ROOT / ".pgdata", os.environ.get("PGQUEUE_DATABASE_URL", ""))
    with (
        TemporaryDirectory(prefix="last-release-") as name,
        disposable(Target(params=conninfo_to_dict(server))) as database,
    ):
        folder = Path(name)
        site = make_site(folder / "site")
        release = Version(install(last_release(folder / "source"), folder / "venv"), [site], database)
        present = Version(Path(sys.executable), [site, ROOT], database)
        children = Children(folder / "logs")
        try:
            deploy(release, present, children, database)
        finally:
            children.close()


class Version:
    """One of the two versions of the package, as a project runs it."""

    def __init__(self, python: Path, paths: list[Path], database: Target) -> None:
        self.django = [python, "-m", "django"]
        self.environment = {
            **{
                name: value
                for name, value in os.environ.items()
                if not name.startswith(("PYTHON", "DJANGO_"))
            },
            "PYTHONPATH": os.pathsep.join(map(str, paths)),
            "DJANGO_SETTINGS_MODULE": "queue_settings",
            "SITE_DATABASE": json.dumps(database.settings()),
        }
        self.folder = paths[0]

    def run(self, *command: str) -> None:
        """Run a command of the project. Raises CalledProcessError."""
        subprocess.run([*self.django, *command], cwd=self.folder, env=self.environment, check=True)

    def enqueue(self, first: int, last: int) -> None:
        """Enqueue a job for each of these numbers."""
        self.run(
            "shell", "--verbosity", "0", "--command", f"import parcels; parcels.enqueue({first}, {last})"
        )

    def start_worker(self, name: str, children: Children) -> None:
        """Start a worker, and return once it works."""
        command = [*self.django, "runworker", "--worker-id", name, "--interval", "0.2"]
        children.process(name, command, env=self.environment).wait_for_output("; lease ")


def last_release(folder: Path) -> Path:
    """Return where the source of the last release before this commit is."""
    chosen = ("--merged", "HEAD", "--no-contains", "HEAD", "--sort", "-version:refname")
    tags = subprocess.check_output(["git", "tag", "--list", "v*", *chosen], cwd=ROOT, text=True).split()
    if not tags:
        say("no release before this commit: the present code stands in for it")
        return ROOT
    say(f"the last release is {tags[0]}")
    folder.mkdir()
    packed = subprocess.check_output(["git", "archive", tags[0]], cwd=ROOT)
    subprocess.run(["tar", "--extract", "--directory", folder], input=packed, check=True)
    return folder


def install(source: Path, folder: Path) -> Path:
    """Install the release into an environment of its own, and return its Python."""
    venv.create(folder, with_pip=True)
    python = folder / "bin" / "python"
    wanted = [f"{source}[backport]", f"Django<={django.get_version()}"]
    subprocess.run([python, "-m", "pip", "install", "--quiet", *wanted], check=True)
    return python


def make_site(folder: Path) -> Path:
    """Make the project that both versions run."""
    folder.mkdir()
    for name in ("queue_settings.py", "parcels.py"):
        shutil.copy(HERE / name, folder)
    return folder


def deploy(release: Version, present: Version, children: Children, database: Target) -> None:
    """Migrate under old workers, add a new one, and leave with an error if the jobs have not ended as they should."""
    with database.connect() as session:
        session.execute("CREATE TABLE sent (number integer)")
        release.run("migrate", "--verbosity", "0")
        release.enqueue(0, EARLY)
        for name in ("old-1", "old-2"):
            release.start_worker(name, children)
        present.run("migrate", "--verbosity", "0")
        release.enqueue(EARLY, EARLY + JOBS // 2)
        present.start_worker("new", children)
        present.enqueue(EARLY + JOBS // 2, EARLY + JOBS)

        def count_left() -> int:
            return session.execute(LEFT).fetchone()[0]

        until(
            lambda: not count_left(),
            lambda: f"{count_left()} jobs are left\n{last_words(children)}",
            within=PATIENCE,
        )
        ends, shares = (dict(session.execute(question).fetchall()) for question in (ENDS, SHARES))
        sent, different = session.execute("SELECT count(*), count(DISTINCT number) FROM sent").fetchone()
    present.run("pgqueue_audit")
    say(f"jobs by their end: {ends}; by version: {shares}; effects: {sent}, of them different: {different}")
    if (
        ends != {"done": EARLY + JOBS}
        or not sent == different == EARLY + JOBS
        or set(shares) != {"old", "new"}
    ):
        sys.exit(last_words(children))


def last_words(children: Children) -> str:
    """Return the last lines of each worker."""
    return "\n".join(f"{child.name}:\n{child.last_lines}" for child in children.all)


def say(text: str) -> None:
    """Write a line at once."""
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    main()
