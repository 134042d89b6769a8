"""The releases from which the upgrade tests start. docs/contributing/releasing.md says when to add one."""

import subprocess
from hashlib import sha256
from pathlib import Path

from tests.support.interpreter import ROOT

# The commit that introduced each stored format. Data of every format must open, and the last one's code must still run.
FORMAT_COMMITS = {
    1: "c39bc8295a2a231d86e1aba1e8f8a8537f9143e5",
    2: "78d1c106bf27f69d0ada3d9f42d1ba77956156be",
}
LAST_FORMAT = max(FORMAT_COMMITS)
# The result of hash_migrations() for the released migrations, so that a checkout without history notices an edit too.
RELEASED_MIGRATIONS = {
    "0001_initial": "df636fd9939cb7afa68d46e8ad0ea98c907ed247af762fb86ed0892e4550c655",
    "0002_stalled_workers": "04e325dde1f6964c4bd7a7c4a66b89cf3a8b52156ccd8ccce7b87971a5a0307d",
    "0003_worker_unknown_tasks": "7a6aba613d64503c04a955438c2d4a1fff64ff23d219de220986455b08667e16",
    "0004_layouts_and_key_seed": "3c90af44ff59ebe30a730ca4eb49bc9696b387a364190a6663bded845d5049b5",
    "0005_schedule_versions": "08ee84fc3b8e3912117d61ab71902afdf6ec37f1d699513684b54e0316192dfe",
    "0006_limit_pauses": "e5b52ebfb8a78ee10d991607142ab0a47f4b9194719bb1004432abef6c368b03",
    "0007_workflow_id": "16b8ce31b2e086783a543494bf575896db0e9403b91bf19d60120ba6b673bfd4",
    "0008_order_turn_and_workflow_indexes": "203b6d19c95bfa70e3ccd7c7d6ac69826c1e5b641c3f7226e757012ef5883a20",
}


class ReleaseUnavailable(Exception):
    """Raised when Git cannot provide the released code."""


def export_release(folder: Path, stored_format: int = LAST_FORMAT, repository: Path = ROOT) -> None:
    """Write the released `django_pgqueue` package into `folder`, or raise ReleaseUnavailable."""
    commit = FORMAT_COMMITS[stored_format]
    problem = f"The upgrade tests need commit {commit} from the Git history of {repository}."
    command = ["git", "archive", commit, "django_pgqueue"]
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
