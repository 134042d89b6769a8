"""Print why the nightly part `windows` cannot run, or nothing if conda-forge offers the Python that it needs.

.ci/nightly runs this file before it has installed the project, so it imports only the standard library.
"""

import json
import subprocess
import sys

PYTHON = "3.15"
CHANNEL = ("--platform", "win-64", "-c", "conda-forge", "--override-channels")


def is_offered() -> bool:
    """Return whether the channel has a final release of this Python. A search that fails raises an error."""
    search = subprocess.run(
        ["micromamba", "search", "--json", *CHANNEL, "python"], stdout=subprocess.PIPE, check=True
    )
    versions = {package["version"] for package in json.loads(search.stdout)["result"]["pkgs"]}
    if not versions:
        raise LookupError("The search found no Python at all.")
    return any(version.removeprefix(f"{PYTHON}.").isdigit() for version in versions)


if __name__ == "__main__" and not is_offered():
    sys.stdout.write(f"conda-forge has no Python {PYTHON} for Windows yet.\n")
