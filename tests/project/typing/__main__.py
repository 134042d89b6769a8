"""Check that mypy and pyright report exactly the invalid calls in `uses.py`.

Both run with and without django-stubs, and mypy also runs with its Django plugin. No network access is
needed.
"""

import ast
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import venv
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[3]
USES = Path(__file__).with_name("uses.py")
# The packages to link into the environment that has no django-stubs.
WITHOUT_STUBS = ("django", "asgiref", "psycopg", "typing_extensions.py")
_ERROR = re.compile(r"^\s*(\S+?):(\d+):.*\berror\b", re.MULTILINE)


def get_statement_lines(function: str) -> list[int]:
    """Return the first line number of each statement in a function of `uses.py`."""
    body = ast.parse(USES.read_text()).body
    (found,) = (
        node
        for node in body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name == function
    )
    return [statement.lineno for statement in found.body]


def python_without_stubs(folder: Path) -> Path:
    """Make an environment that has the package and Django, but no stubs; return its interpreter."""
    venv.create(folder, with_pip=False, symlinks=True)
    site = next(folder.glob("lib/python*/site-packages"))
    here = Path(sysconfig.get_path("purelib"))
    for name in WITHOUT_STUBS:
        if (here / name).exists():
            (site / name).symlink_to(here / name)
    (site / "django_pgqueue").symlink_to(ROOT / "django_pgqueue")
    return folder / "bin" / "python"


def checkers(folder: Path) -> Iterator[tuple[str, list[str]]]:
    """Yield a label and a command line for each type checker configuration."""
    bare = python_without_stubs(folder / "bare")
    mypy = [sys.executable, "-m", "mypy", "--strict", f"--cache-dir={folder / 'cache'}"]
    pyright = [sys.executable, "-m", "pyright", "--pythonpath"]
    yield "mypy with its Django plugin", [*mypy, f"--config-file={ROOT / 'pyproject.toml'}"]
    yield "mypy with Django's stubs", [*mypy, "--config-file="]
    yield "mypy without stubs", [*mypy, "--config-file=", f"--python-executable={bare}"]
    yield "pyright with Django's stubs", [*pyright, sys.executable]
    yield "pyright without stubs", [*pyright, str(bare)]


def main() -> None:
    expected = [(USES.name, line) for line in get_statement_lines("invalid_usage")]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}
    with tempfile.TemporaryDirectory() as name:
        project = Path(name) / "project"
        project.mkdir()
        shutil.copy(USES, project)
        for checker, command in checkers(Path(name)):
            run = subprocess.run(
                [*command, USES.name], cwd=project, env=environment, capture_output=True, text=True
            )
            # An invalid `async with` has two errors, one for each missing method.
            found = sorted({(Path(file).name, int(line)) for file, line in _ERROR.findall(run.stdout)})
            if found != expected:
                sys.exit(
                    f"{checker} should find the {len(expected)} invalid calls, but reported:\n{run.stdout}{run.stderr}"
                )
            sys.stdout.write(f"{checker}: reported exactly the {len(expected)} invalid calls\n")


if __name__ == "__main__":
    main()
