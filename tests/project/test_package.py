"""Tests for the package's imports, exports and built distributions."""

import importlib
import inspect
import pkgutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

import django_pgqueue
from tests.support.interpreter import ROOT, run_python

LOCALE = "django_pgqueue/locale/de/LC_MESSAGES"


def submodules() -> list[str]:
    """Return the names of all modules in the package, except `__main__` modules."""
    found = pkgutil.walk_packages(django_pgqueue.__path__, "django_pgqueue.")
    return sorted(info.name for info in found if not info.name.endswith("__main__"))


def test_submodule_imports_do_not_shadow_task_decorator() -> None:
    for name in submodules():
        importlib.import_module(name)
        assert inspect.isfunction(django_pgqueue.task), name
    assert importlib.reload(django_pgqueue).task is django_pgqueue.tasks.base.task


IMPORT_ORDER_SCRIPT = """
import sys, importlib, django
from django.conf import settings
first = sys.argv[1:] or {names!r}
for name in first:
    for loaded in [key for key in sys.modules if key.split(".")[0] == "django_pgqueue"]:
        del sys.modules[loaded]
    importlib.import_module(name)
    from django_pgqueue import task
    assert callable(task) and task.__name__ == "task", (name, task)
print(len(first))
"""


@pytest.mark.slow
def test_task_decorator_is_exported_in_any_import_order() -> None:
    names = (
        "tasks.base",
        "backend",
        "conf",
        "compat",
        "retry",
        "serialization",
        "exceptions",
        "signals",
        "db.sql",
        "constants",
    )
    before_the_apps = [f"django_pgqueue.{name}" for name in names]
    assert run_python(IMPORT_ORDER_SCRIPT.format(names=before_the_apps)) == str(len(before_the_apps))


def test_public_names_are_importable_and_documented() -> None:
    assert sorted(django_pgqueue.__all__) == list(django_pgqueue.__all__)
    for name in django_pgqueue.__all__:
        value = getattr(django_pgqueue, name)
        assert inspect.getdoc(value), name
    with pytest.raises(AttributeError, match="no attribute 'nothing'"):
        django_pgqueue.nothing  # noqa: B018


def test_importing_the_package_imports_no_models() -> None:
    code = "import sys, django_pgqueue; print([m for m in sys.modules if m.startswith('django')])"
    assert run_python(code) == "['django_pgqueue']"


@pytest.fixture(scope="module")
def dist_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the wheel and the sdist without a network."""
    folder = tmp_path_factory.mktemp("dist")
    code = "import sys, hatchling.build as b; print(b.build_wheel(sys.argv[1])); print(b.build_sdist(sys.argv[1]))"
    done = subprocess.run(
        [sys.executable, "-c", code, str(folder)], cwd=ROOT, capture_output=True, text=True, timeout=100
    )
    assert done.returncode == 0, done.stderr
    return folder


def test_wheel_contains_exactly_the_package(dist_dir: Path) -> None:
    (wheel,) = dist_dir.glob("*.whl")
    assert wheel.name.startswith("django_pgqueue_leases-") and wheel.name.endswith("-py3-none-any.whl")
    with zipfile.ZipFile(wheel) as archive:
        names = set(archive.namelist())
        (metadata,) = [name for name in names if name.endswith(".dist-info/METADATA")]
        text = archive.read(metadata).decode()
    folders = {name.split("/")[0] for name in names}
    assert {folder for folder in folders if not folder.endswith(".dist-info")} == {"django_pgqueue"}
    assert not [name for name in names if "__pycache__" in name or name.endswith(".pyc")]
    assert {"django_pgqueue/py.typed", f"{LOCALE}/django.mo"} <= names
    here = {
        str(path.relative_to(ROOT))
        for path in (ROOT / "django_pgqueue").rglob("*")
        if path.is_file() and "__pycache__" not in path.parts
    }
    assert here <= names
    assert "License-Expression: MIT" in text
    assert "Requires-Python: >=3.15" in text
    requirements = set(text.splitlines())
    assert {"Requires-Dist: django>=6.1", "Requires-Dist: psycopg<4,>=3.3.6"} <= requirements
    assert "Requires-Dist: psycopg[binary]; extra == 'binary'" in requirements


def test_sdist_includes_tests_and_no_local_files(dist_dir: Path) -> None:
    (sdist,) = dist_dir.glob("*.tar.gz")
    with tarfile.open(sdist) as archive:
        names = {entry.name.partition("/")[2] for entry in archive if entry.isfile()}
    assert {"pyproject.toml", "README.md", "LICENSE", "CHANGELOG.md", "manage.py", "PKG-INFO"} <= names
    assert {"tests/project/test_package.py", "testproject/settings.py", "django_pgqueue/py.typed"} <= names
    assert not [name for name in names if name.startswith((".pgdata", ".shop", ".venv", ".git/"))]


def test_package_version_matches_metadata() -> None:
    from importlib.metadata import PackageNotFoundError, version

    try:
        installed = version("django-pgqueue-leases")
    except PackageNotFoundError:
        pytest.skip("the package is not installed, only on the path")
    assert installed == django_pgqueue.__version__
