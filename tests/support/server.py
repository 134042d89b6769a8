"""A temporary PostgreSQL server that a test can stop, restart and suspend."""

import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import psycopg

from testproject import MANAGE, embedded
from testproject.lab.servers import SUPERUSER, Server, get_server_user, make_shared_directory


@contextmanager
def throwaway_server(*, tcp: bool = False) -> Iterator[Server]:
    """Yield a migrated temporary server. If `tcp` is true, it also listens on a local port.

    Its files are outside pytest's temporary directory, which every pytest run makes inaccessible to other
    users, including the server's.
    """
    folder = make_shared_directory(get_server_user())
    server = embedded.get_server(folder / "data")
    if tcp:
        with socket.create_server(("127.0.0.1", 0)) as free:
            server.tcp = free.getsockname()[1]
    try:
        server.start()
        _migrate(server)
        yield server
    finally:
        server.close()
        shutil.rmtree(folder, ignore_errors=True)


def create_role_with_password(server: Server) -> None:
    """Create or reset the role `app`, which needs the password `old`. Every other role stays trusted."""
    rules = server.data / "pg_hba.conf"
    with psycopg.connect(server.url, autocommit=True) as session:
        if not session.execute("SELECT FROM pg_roles WHERE rolname = 'app'").rowcount:
            session.execute(f"CREATE ROLE app LOGIN IN ROLE {SUPERUSER}")
            rules.write_text(
                f"local all app scram-sha-256\nhost all app all scram-sha-256\n{rules.read_text()}"
            )
            server.stop()  # Unlike a reload, a restart is known to have taken effect.
            server.start()
    with psycopg.connect(server.url, autocommit=True) as session:
        session.execute("ALTER ROLE app PASSWORD 'old' CONNECTION LIMIT -1")


def _migrate(server: Server) -> None:
    settings = {
        "PGQUEUE_DATABASE_URL": server.url,
        "DJANGO_SETTINGS_MODULE": "tests.integration.processes.settings",
    }
    subprocess.run(
        [sys.executable, str(MANAGE), "migrate", "-v0"], env={**os.environ, **settings}, check=True
    )
