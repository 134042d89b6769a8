"""Run a command in the virtual environment that the stages with locked versions share. tox calls this script.

Usage: python .ci/locked.py COMMAND [ARGUMENT...]

tox gives each stage an environment of its own, and each of those would install and compile the same packages.
"""

import fcntl
import os
import subprocess
import sys
import venv
from hashlib import sha256
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
CONSTRAINTS = ROOT / ".ci" / "constraints.txt"


def build_environment(folder: Path) -> None:
    """Install the project and its locked dependencies in `folder`, unless they are up to date."""
    inputs = f"{ROOT} {sys.version} {(ROOT / 'pyproject.toml').read_text()} {CONSTRAINTS.read_text()}"
    marker = folder / f"installed-{sha256(inputs.encode()).hexdigest()}"
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Two stages may start together.
        if not marker.exists():
            sys.stderr.write(f"Installing the locked versions in {folder}\n")
            venv.create(folder, clear=True, symlinks=True, with_pip=True)
            install = [
                "install",
                "--quiet",
                "--constraint",
                CONSTRAINTS,
                "--editable",
                f"{ROOT}[dev,browser]",
            ]
            subprocess.run([folder / "bin" / "pip", *install], check=True)
            marker.touch()


if __name__ == "__main__":
    environment = Path(os.environ["TOX_WORK_DIR"]) / "locked"
    build_environment(environment)
    os.environ["VIRTUAL_ENV"] = str(environment)
    os.environ["PATH"] = f"{environment / 'bin'}{os.pathsep}{os.environ['PATH']}"
    os.execvp(sys.argv[1], sys.argv[1:])
