"""Share one embedded PostgreSQL server among all processes of this checkout.

Each process takes a shared flock. The kernel releases it even after SIGKILL, so locks never go stale. The
last process to exit normally stops the server, and the next process that needs it starts it again.
"""

import atexit
import fcntl
import hashlib
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import IO
from urllib.parse import quote

from django.core.exceptions import ImproperlyConfigured

from testproject.lab.binaries import find_installed_bindir, major_version
from testproject.lab.servers import (
    Server,
    get_runnable_programs,
    get_server_user,
    make_shared_directory,
    pop_libpq_variables,
    prepare_data_parent,
)
from testproject.lab.target import NoServer

PROGRAMS_MISSING = (
    "PGQUEUE_DATABASE_URL is not set, and PostgreSQL 15 or newer is not installed. Install it"
    " (apt-get install postgresql), run  pip install -e '.[dev]'  or set PGQUEUE_DATABASE_URL to a database URL."
)
DATABASE = "shop"

_lock_files: dict[Path, IO[str]] = {}


def database_url(folder: Path, configured_url: str = "") -> str:
    """Return the database URL to use, and start the embedded server if the URL refers to it.

    Args:
        folder: The embedded server's directory.
        configured_url: The configured URL, if any. A parent process may have exported the embedded URL.

    Raises:
        ImproperlyConfigured: If the embedded server cannot be started.
    """
    if (
        configured_url
        and quote(str(folder)) not in configured_url
        and _get_external_prefix(folder) not in configured_url
    ):
        return configured_url
    if _find_postgres_bindir() is None:
        raise ImproperlyConfigured(PROGRAMS_MISSING)
    if not configured_url:
        pop_libpq_variables()
    folder.mkdir(exist_ok=True)
    with _start_stop_lock(folder):
        try:
            server = get_server(folder)
            server.start()
        except NoServer as error:
            raise ImproperlyConfigured(
                f"The embedded PostgreSQL cannot be used: {error}. "
                f"Set PGQUEUE_DATABASE_URL, or remove {folder} to start again."
            ) from None
        if folder not in _lock_files:
            _lock_files[folder] = _acquire_shared_lock(folder)
            atexit.register(_stop_server_if_unused, folder, os.getpid())
    return configured_url or server.url


def get_server(folder: Path) -> Server:
    """Return the server that belongs to `folder`, without starting it.

    Root runs the server under an unprivileged account. If that account cannot reach `folder`, the server's files
    are kept in a shared temporary directory, and `folder/external` is a symbolic link to that directory.
    """
    folder.mkdir(parents=True, exist_ok=True)
    programs, user = _find_postgres_bindir(), get_server_user()
    data = folder / str(major_version(programs))
    if external := _find_external_directory(folder):
        data = external / data.name
    elif not prepare_data_parent(data, user):
        data = make_shared_directory(user, _get_external_prefix(folder)) / data.name
        (folder / "external").unlink(missing_ok=True)
        (folder / "external").symlink_to(data.parent)
    if user and data.exists():
        user = data.owner()  # PostgreSQL runs only as the owner of its data directory.
    return Server(
        data, programs=get_runnable_programs(programs, data.parent, user), user=user, database=DATABASE
    )


def _get_external_prefix(folder: Path) -> str:
    """Return a name prefix that is specific to `folder`, so that a copied checkout gets its own server."""
    return f"pgqueue-{hashlib.sha256(os.fsencode(folder)).hexdigest()[:12]}-"


def _find_external_directory(folder: Path) -> Path | None:
    """Return the target of `folder/external`, unless it was removed or another user has recreated it."""
    try:
        target = (folder / "external").readlink()
        status = target.lstat()
    except OSError:
        return None
    is_ours = stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid()
    return target if is_ours and target.name.startswith(_get_external_prefix(folder)) else None


@cache
def _find_postgres_bindir() -> Path | None:
    """Return the directory of the PostgreSQL binaries, or None if PostgreSQL is not installed."""
    return find_installed_bindir()


def _stop_server_if_unused(folder: Path, pid: int) -> None:
    """Stop the server unless another process is using it. Do nothing in a forked child."""
    if os.getpid() != pid or not folder.exists():
        return
    with _start_stop_lock(folder), _lock_files.pop(folder) as lock_file:
        try:
            fcntl.flock(lock_file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return
        with suppress(NoServer):  # The next process to start the server handles any leftover state.
            get_server(folder).stop()


def _acquire_shared_lock(folder: Path) -> IO[str]:
    lock_file = (folder / "holders.lock").open("a")
    fcntl.flock(lock_file, fcntl.LOCK_SH)
    return lock_file


@contextmanager
def _start_stop_lock(folder: Path) -> Iterator[None]:
    """Let one process at a time start or stop the server."""
    with (folder / "change.lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
