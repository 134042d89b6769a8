"""Provides a private socket directory for a server whose data path is too long for a Unix socket."""

import hashlib
import os
import stat
import tempfile
from contextlib import suppress
from pathlib import Path

from .target import NoServer

LONGEST_SOCKET_PATH = 100


def folder_for(data: Path, port: str) -> Path:
    """Return the socket directory for the server in `data`. The result is the same in every process."""
    if len(os.fsencode(data / f".s.PGSQL.{port}")) <= LONGEST_SOCKET_PATH:
        return data
    return Path(tempfile.gettempdir(), f"pgqueue-{hashlib.sha256(os.fsencode(data)).hexdigest()[:12]}")


def make_private(folder: Path, *, owner: int, group: int) -> None:
    """Create a directory that only `owner` can access, or raise NoServer if an unsafe path already exists.

    The name is predictable, so another user could create it first and impersonate the server.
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
