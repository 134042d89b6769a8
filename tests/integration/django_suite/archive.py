"""Django's own tests, which only its source archive has."""

from __future__ import annotations

import subprocess
import sys
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

import django


def fetch_tests(cache: Path) -> Path:
    """Return a folder with the package `tasks`, Django's tests of the installed version.

    pip fetches the archive, by its own settings, and only if `cache` has not kept the tests of an earlier run.
    """
    version = django.get_version()
    cached_path = cache / f"django-{version}"
    if not cached_path.exists():
        with TemporaryDirectory(dir=cache) as folder:
            archive = _download(f"Django=={version}", Path(folder))
            tests = f"{archive.name.removesuffix('.tar.gz')}/tests/"
            with tarfile.open(archive) as tar:
                wanted = [member for member in tar if member.name.startswith(f"{tests}tasks/")]
                tar.extractall(folder, wanted, filter="data")
            _move_to_cache(Path(folder, tests), cached_path)
    return cached_path


def _download(requirement: str, folder: Path) -> Path:
    pip = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary=Django"]
    done = subprocess.run([*pip, "--dest", str(folder), requirement], capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"pip could not fetch the source of {requirement}: {done.stderr}")
    return next(folder.glob("*.tar.gz"))


def _move_to_cache(tests: Path, cached_path: Path) -> None:
    """Move the tests to where the next run looks; another process may have been first."""
    try:
        tests.rename(cached_path)
    except OSError:
        if not cached_path.exists():
            raise
