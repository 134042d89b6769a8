"""The last release, from which the upgrade tests start. docs/contributing/releasing.md says when to move it."""

import subprocess
from hashlib import sha256
from pathlib import Path

from tests.support.interpreter import ROOT

RELEASED_COMMIT = "c39bc8295a2a231d86e1aba1e8f8a8537f9143e5"
# The result of hash_migrations() at that commit, so that a checkout without history can notice an edit too.
RELEASED_MIGRATIONS = {
    "0001_initial": "df636fd9939cb7afa68d46e8ad0ea98c907ed247af762fb86ed0892e4550c655",
}


class ReleaseUnavailable(Exception):
    """Raised when Git cannot provide the released code."""


def export_release(folder: Path, repository: Path = ROOT) -> None:
    """Write the released `django_pgqueue` package into `folder`, or raise ReleaseUnavailable."""
    problem = f"The upgrade tests need commit {RELEASED_COMMIT} from the Git history of {repository}."
    command = ["git", "archive", RELEASED_COMMIT, "django_pgqueue"]
    try:
        archive = subprocess.run(command, cwd=repository, capture_output=True)
    except FileNotFoundError:
        raise ReleaseUnavailable(f"{problem} Install Git.") from None
    if archive.returncode:
        raise ReleaseUnavailable(
            f"{problem} In a shallow clone, run `git fetch --unshallow`. Git reported:\n"
            + archive.stderr.decode(errors="replace")
        )
    subprocess.run(["tar", "-xf", "-"], cwd=folder, input=archive.stdout, check=True)


def hash_migrations(root: Path) -> dict[str, str]:
    """Return the SHA-256 of each migration of the package in `root`, by the migration's name."""
    paths = (root / "django_pgqueue" / "migrations").glob("[0-9]*.py")
    return {path.stem: sha256(path.read_text(encoding="utf-8").encode()).hexdigest() for path in paths}
