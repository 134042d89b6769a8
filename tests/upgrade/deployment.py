"""Run the site in project/ on the released package and on the current one, against one database."""

import json
import os
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from testproject.lab.processes import Children, WorkerProcess
from tests.support.databases import create_scratch_database
from tests.support.forkserver import ForkedWorkerProcess, run_forked
from tests.support.harness import ProcessHarness
from tests.support.interpreter import ROOT

PROJECT = Path(__file__).with_name("project")


@dataclass(frozen=True)
class Version:
    """Start the site's processes with the package that is in `package_root`."""

    name: str
    package_root: Path
    database_url: str
    children: Children

    @property
    def environment(self) -> dict[str, str]:
        return {
            **{name: value for name, value in os.environ.items() if not name.startswith("CELERY_")},
            "PYTHONPATH": f"{self.package_root}{os.pathsep}{PROJECT}",
            "DJANGO_SETTINGS_MODULE": "shop.settings",
            "SHOP_DATABASE_URL": self.database_url,
            "SHOP_PACKAGE_ROOT": str(self.package_root),
        }

    def migrate(self, *target: str) -> None:
        self._run("django", "migrate", *target or ["--run-syncdb"])

    def call(self, function: str, *args: object) -> Any:
        """Call a function of the site, such as "history.begin", in a new process, and return its result."""
        return json.loads(self._run("shop", function, json.dumps(args)))

    def start_worker(self, *flags: str) -> WorkerProcess:
        worker = self.children.worker(self.name, "--concurrency", "4", *flags, env=self.environment)
        worker.wait_working()
        return worker

    def _run(self, *arguments: str) -> str:
        # `-m` puts the working directory first on the path.
        done = run_forked(["-m", *arguments], env=self.environment, cwd=self.children.folder)
        assert done.returncode == 0, f"The {self.name} code failed in {arguments}:\n{done.stderr}"
        return done.stdout


@dataclass(frozen=True)
class Deployment:
    """Both versions of the site, and the test's view of their database."""

    old: Version
    new: Version
    harness: ProcessHarness

    def get_values(self, label: str) -> list[Any]:
        """Return the values that tasks have recorded under a label, oldest first."""
        rows = self.harness.sql("SELECT value FROM shop_record WHERE label = %s ORDER BY id", label)
        return [row["value"] for row in rows]

    def get_batch(self, batch: str) -> dict[str, list[Any]]:
        """Return the recorded values of each case that `cases.send_all()` sent in a batch."""
        rows = self.harness.sql("SELECT DISTINCT label FROM shop_record WHERE label LIKE %s", f"{batch}/%")
        return {row["label"].partition("/")[2]: self.get_values(row["label"]) for row in rows}

    def get_runners(self, label_pattern: str) -> list[str]:
        """Return the name of the version that made each record whose label matches a LIKE pattern, oldest first."""
        names = {str(version.package_root): version.name for version in (self.old, self.new)}
        rows = self.harness.sql("SELECT * FROM shop_record WHERE label LIKE %s ORDER BY id", label_pattern)
        return [names[row["package_root"]] for row in rows]

    def wait_until_finished(self, condition: str, *values: object) -> None:
        """Wait until no unfinished job matches an SQL condition."""
        query = (
            f"SELECT id, task, queue, state FROM django_pgqueue_job WHERE finished_at IS NULL AND {condition}"
        )
        self.harness.wait(
            lambda: not self.harness.sql(query, *values),
            lambda: f"these jobs finish: {self.harness.sql(query, *values)}\n{self.harness.logs()}",
        )


@contextmanager
def deploy_release(release_root: Path, folder: Path) -> Iterator[Deployment]:
    """Yield a deployment whose tables the release has created. Kill its workers and drop its database afterwards."""
    with ExitStack() as stack:
        url = stack.enter_context(create_scratch_database())
        harness = stack.enter_context(closing(ProcessHarness(url, folder)))
        children = stack.enter_context(closing(Children(folder, ForkedWorkerProcess)))
        old = Version("old", release_root, url, children)
        old.migrate()
        yield Deployment(old, Version("new", ROOT, url, children), harness)


def stop_workers(*workers: WorkerProcess) -> None:
    """Shut the workers down, and assert that each was still running and exits cleanly."""
    for worker in workers:
        assert worker.returncode is None, worker.last_lines
        worker.stop()
    for worker in workers:
        assert worker.wait() == 0, worker.last_lines
