"""Build the documentation with Sphinx."""

import subprocess
import sys
from pathlib import Path

from .blocks import ROOT


def build_site(folder: Path) -> None:
    """Build the HTML documentation, and fail on any warning."""
    process = subprocess.run(
        [sys.executable, "-m", "sphinx", "-W", "--keep-going", "-q", "docs", str(folder)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=280,
    )
    assert process.returncode == 0, process.stderr
