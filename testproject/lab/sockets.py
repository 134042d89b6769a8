"""Where a server's socket lies, if its data folder's path is too long for one: a folder that nobody else can make."""

from __future__ import annotations

import hashlib
import os
import stat
import tempfile
from contextlib import suppress
from pathlib import Path

from .target import NoServer

LONGEST_SOCKET_PATH = 100


def folder_for(data: Path, port: str) -> Path:
    """Return the folder for the socket of the server in `data`, which every process finds by itself."""
    if len(os.fsencode(data / f".s.PGSQL.{port}")) <= LONGEST_SOCKET_PATH:
        return data
    return Path(tempfile.gettempdir(), f"pgqueue-{hashlib.sha256(os.fsencode(data)).hexdigest()[:12]}")


def make_private(folder: Path, *, owner: int, group: int) -> None:
    """Make a folder whose name anybody can foresee. Raises NoServer if it is there, and not the owner's alone.

    Whoever had made it before, or had put a link in its place, could answer as the server.
    """
    with suppress(FileExistsError):
        folder.mkdir(mode=0o700)
        os.chown(folder, owner, group, follow_symlinks=False)
    found = folder.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != owner or found.st_mode & 0o077:
        raise NoServer(
            f"{folder} is not a folder that only the server's user can enter: remove it, or set TMPDIR to a folder"
            " of your own"
        )
