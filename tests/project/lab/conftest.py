"""Fixtures that run `pgqueue_lab` in a subprocess against the test server."""

import json
import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.project.lab.helpers import LabResult, lab_command


@pytest.fixture(scope="session")
def server_url() -> str:
    """Return the URL of the configured database."""
    return os.environ["PGQUEUE_DATABASE_URL"]


@pytest.fixture
def lab(tmp_path: Path, server_url: str) -> Callable[..., LabResult]:
    """Return a function that runs `manage.py pgqueue_lab FLAGS`."""

    def run(*flags: str, url: str = server_url) -> LabResult:
        path = tmp_path / "evidence.json"
        path.unlink(missing_ok=True)
        done = subprocess.run(
            lab_command(*flags, "--evidence", str(path)),
            env={**os.environ, "PGQUEUE_DATABASE_URL": url},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=60,
        )
        return LabResult(done.returncode, done.stdout, json.loads(path.read_text()) if path.exists() else {})

    return run
