"""Download Django's task tests, which are only in its source distribution."""

import subprocess
import sys
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

import django


def fetch_tests(cache: Path) -> Path:
    """Return a directory with the installed Django version's `tasks` tests. Download them with pip unless
    cached.
    """
    version = django.get_version()
    cached_path = cache / f"django-{version}"
    if not cached_path.exists():
        with TemporaryDirectory(dir=cache) as folder:
            archive = _download(f"Django=={version}", Path(folder))
            tests = f"{archive.name.removesuffix('.tar.gz')}/tests/"
            with tarfile.open(archive) as tar:
                wanted = [member for member in tar if member.name.startswith(f"{tests}tasks/")]
                tar.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python has none.
                tar.extractall(folder, wanted)
            _move_to_cache(Path(folder, tests), cached_path)
    return cached_path


def _download(requirement: str, folder: Path) -> Path:
    pip = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary=Django"]
    done = subprocess.run([*pip, "--dest", str(folder), requirement], capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"pip could not fetch the source of {requirement}: {done.stderr}")
    return next(folder.glob("*.tar.gz"))


def _move_to_cache(tests: Path, cached_path: Path) -> None:
    """Move the tests into the cache, unless another process has already done so."""
    try:
        tests.rename(cached_path)
    except OSError:
        if not cached_path.exists():
            raise
