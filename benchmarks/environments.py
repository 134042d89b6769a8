"""Cached virtual environments for other queue libraries and profiling tools."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from .server import WORK


def environment(name: str, *packages: str) -> Path:
    """Create the virtual environment if needed and return its bin directory."""
    folder = WORK / "environments" / f"{name}-{sys.version_info.major}.{sys.version_info.minor}"
    programs = folder / "bin"
    if not (folder / "installed").exists():
        print(f"  installing {name}", flush=True)
        subprocess.run([sys.executable, "-m", "venv", "--clear", folder], check=True)
        subprocess.run([programs / "python", "-m", "pip", "install", "-q", *packages], check=True)
        (folder / "installed").touch()
    return programs
