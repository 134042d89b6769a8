"""Run the same task module on Celery with Redis and on the adapter, and compare what happens.

Run `python -m tests.project.nightly.celery_comparison` with `redis-server` on the PATH. Celery is installed in a
temporary directory that the adapter's processes do not use. The exit code is 1 if any scenario differs.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from psycopg.conninfo import conninfo_to_dict

from testproject import embedded
from testproject.lab.processes import Process
from testproject.lab.target import Target, temporary_database

ROOT = Path(__file__).parents[4]
PYTHON = [sys.executable, "-m"]


def main() -> None:
    """Compare Celery with both worker pools, and print the scenarios that differ."""
    server = embedded.database_url(ROOT / ".pgdata", os.environ.get("PGQUEUE_DATABASE_URL", ""))
    with (
        TemporaryDirectory(prefix="celery-") as folder,
        temporary_database(Target(params=conninfo_to_dict(server))) as database,
    ):
        env = {
            **os.environ,
            "DJANGO_SETTINGS_MODULE": f"{__package__}.settings",
            "COMPARISON_DATABASE": json.dumps(database.settings()),
            "COMPARISON_PACKAGE": "django_pgqueue.contrib.celery",
            "COMPARISON_REDIS_URL": "",
        }
        expected = run_on_celery(Path(folder), env)
        subprocess.run([*PYTHON, "django", "migrate", "--verbosity=0"], env=env, check=True)
        differences = []
        for pool in ("threads", "processes"):
            command = ["django", "runworker", "--concurrency=1", f"--pool={pool}"]
            actual = run_scenarios(command, Path(folder, pool), env)
            differences += [
                f"{name}\n  Celery: {expected[name]}\n  {pool}: {actual[name]}"
                for name in expected
                if actual[name] != expected[name]
            ]
    if differences:
        sys.exit("\n".join(differences))
    sys.stdout.write(f"All {len(expected)} scenarios match Celery in both pools.\n")


def run_on_celery(folder: Path, env: dict[str, str]) -> dict[str, Any]:
    """Install Celery, start Redis, and return what each scenario did."""
    packages = folder / "packages"
    subprocess.run(
        [
            *PYTHON,
            "pip",
            "install",
            "--quiet",
            "--no-compile",
            f"--target={packages}",
            "celery[redis]>=5.5,<6",
        ],
        check=True,
    )
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    env = {
        **env,
        "PYTHONPATH": str(packages),
        "COMPARISON_PACKAGE": "celery",
        "COMPARISON_REDIS_URL": f"redis://127.0.0.1:{port}",
    }
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with Process("Redis", command, log=folder / "redis.log", env=env, cwd=folder) as redis:
        redis.wait_for_output("Ready to accept connections")
        command = [
            "celery",
            f"--app={__package__}.tasks",
            "worker",
            "--concurrency=1",
            "--queues=default,reports",
        ]
        return run_scenarios(command, folder / "celery", env)


def run_scenarios(worker_command: list[str], folder: Path, env: dict[str, str]) -> dict[str, Any]:
    """Run scenarios.py alongside a worker, and return its observations by scenario name."""
    folder.mkdir()
    env = {**env, "COMPARISON_EVENTS": str(folder / "events")}
    with Process(
        "the worker", [*PYTHON, *worker_command], log=folder / "worker.log", env=env, cwd=ROOT
    ) as worker:
        client = subprocess.run(
            [*PYTHON, f"{__package__}.scenarios"], env=env, capture_output=True, text=True
        )
        worker.stop()
        worker.wait(60)
        if client.returncode:
            sys.exit(f"{client.stderr}\nThe worker's log ends with:\n{worker.last_lines}")
    return json.loads(client.stdout)


if __name__ == "__main__":
    main()
