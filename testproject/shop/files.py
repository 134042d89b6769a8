"""Atomic file creation for receipts and emails."""

import os
import tempfile
from pathlib import Path


def write_once(path: Path, content: bytes) -> bool:
    """Create a file atomically, or return False if it exists. Only one concurrent writer succeeds."""
    path.parent.mkdir(parents=True, exist_ok=True)
    descriptor, temp_path = tempfile.mkstemp(dir=path.parent, prefix=".")
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
        os.chmod(temp_path, 0o644)
        os.link(temp_path, path)
    except FileExistsError:
        return False
    finally:
        os.unlink(temp_path)
    return True
