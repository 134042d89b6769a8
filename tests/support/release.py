"""The releases from which the upgrade tests start. docs/contributing/releasing.md says when to add one."""

import subprocess
from hashlib import sha256
from pathlib import Path

from tests.support.interpreter import ROOT

# The commit that introduced each stored format. Data of every format must open, and the last one's code must still run.
FORMAT_COMMITS = {
    1: "c39bc8295a2a231d86e1aba1e8f8a8537f9143e5",
    2: "78d1c106bf27f69d0ada3d9f42d1ba77956156be",
    3: "272038042756da1db1c10498fea406976463b7e2",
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
    "0009_pending_results": "8fb95e941163d58c3c0b329ea7530430e7f50d30ac0c522e0ccb3afad83ad723",
    "0010_reset_next_run": "45c51bb41aca6b4977b886bc36f80d763b66ec48cb3c30d8929b892a574f193e",
    "0011_prerequisite_statistics": "1d6599716d18a8dc8214e1eadf7b0240f5536d189b3c8faa044299ee05e7125e",
    "0012_identify_old_workflows": "c2cce66d088a05f938e520c41d17918db5c19797d2e3c4a0157a64c3ed729979",
    "0013_answers": "a80418d69a59d1e2293a4fcfdd89ffc94bbcb1ba5c8e4514f767954c45545bfc",
    "0014_restored_attempts_and_max_delay": "ec4c64923c9cda0dd1aa2f6f2b1aa0b2d521848a0c1b3014f25dd7c24884fe11",
    "0015_explicit_burst": "05447da9483603120a23a1e1c080ade8da5b753e8299c746d7eca43bbe7e3476",
    "0016_record_schedule_zones": "c49ac175595afbcab902f62d2f61187f77453125336253fc7bb806070bb43cf8",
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
