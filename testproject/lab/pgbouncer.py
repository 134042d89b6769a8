"""A temporary PgBouncer, for the lab, the tests and the benchmarks."""

import os
import pwd
import shutil
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Self

from .processes import Process
from .target import NoServer, Target

PGBOUNCER = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin:/usr/local/sbin")
PORT = "6432"


class PgBouncer:
    """A context manager that runs PgBouncer on a private Unix socket. Connect to it with its `target`.

    Args:
        server: The database behind PgBouncer.
        mode: The `pool_mode`, such as "session" or "transaction".
        log: The file for PgBouncer's output.
        pool_size: The maximum number of connections to the server.
        settings: Further lines for the section [pgbouncer].
    """

    def __init__(
        self, server: Target, *, mode: str, log: Path, pool_size: int = 20, settings: str = ""
    ) -> None:
        self._settings = settings
        self._server, self._mode, self._log, self._pool_size = server, mode, log, pool_size
        self._user = _get_socket_owner(server) if os.geteuid() == 0 else None  # PgBouncer cannot run as root.

    def __enter__(self) -> Self:
        with ExitStack() as self._stack:
            self._folder = Path(self._stack.enter_context(tempfile.TemporaryDirectory()))
            self.target = self._server.without("hostaddr").with_params(host=str(self._folder), port=PORT)
            self._write_settings()
            self._start()
            self._stack = self._stack.pop_all()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._stack.close()

    def restart(self) -> None:
        """Kill PgBouncer, and start it again at the same address."""
        self._process.close()
        self._start()

    def _write_settings(self) -> None:
        params, settings = self._server.params, self._folder / "pgbouncer.ini"
        server = " ".join(
            f"{key}='{params[key]}'" for key in ("host", "port", "user", "password") if key in params
        )
        settings.write_text(
            f"[databases]\n* = {server}\n"
            f"[pgbouncer]\nunix_socket_dir = {self._folder}\nlisten_port = {PORT}\nauth_type = any\n"
            f"pool_mode = {self._mode}\ndefault_pool_size = {self._pool_size}\n{self._settings}\n"
        )
        if self._user:
            for path in (self._folder, settings):
                shutil.chown(path, self._user)

    def _start(self) -> None:
        if PGBOUNCER is None:
            raise NoServer("pgbouncer is not installed. Install it and add it to PATH.")
        socket = self._folder / f".s.PGSQL.{PORT}"
        socket.unlink(missing_ok=True)
        command = [PGBOUNCER, str(self._folder / "pgbouncer.ini")]
        self._process = Process("PgBouncer", command, log=self._log, env=os.environ, user=self._user)
        self._stack.enter_context(self._process)
        self._process.wait_for(socket.exists, what="PgBouncer accepts connections")


def _get_socket_owner(target: Target) -> str:
    """Return a user other than root that may open the server's socket: its owner."""
    host = target.params["host"]
    if host.startswith("/") and (owner := Path(host, f".s.PGSQL.{target.params['port']}").stat().st_uid):
        return pwd.getpwuid(owner).pw_name
    return "nobody"
