"""Start the PostgreSQL and Redis servers, and create databases."""

import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from urllib.parse import urlsplit

import psycopg
from psycopg import sql

from testproject import embedded
from testproject.lab.processes import Process

WORK = Path(__file__).resolve().parent / ".work"
LATEST_RESULTS = WORK / "results.json"
# The path of a socket must be short, so it cannot be in WORK.
REDIS_SOCKET = Path(tempfile.gettempdir()) / f"pgqueue-benchmark-redis-{os.getpid()}.sock"
# Commits stay durable. Checkpoints are postponed to reduce noise. This omits the full-page writes that follow
# a checkpoint, which affect all libraries similarly.
SETTINGS = {
    "shared_buffers": "1GB",
    "max_connections": "400",
    "max_wal_size": "16GB",
    "checkpoint_timeout": "1h",
}
FLUSH_SAMPLES = 100


def server_url() -> str:
    """Return the address of a database on the server, which is started if it is the embedded one."""
    WORK.mkdir(exist_ok=True)
    configured_url = os.environ.get("PGQUEUE_DATABASE_URL", "")
    if configured_url:
        return configured_url
    folder = WORK / "server"
    url = embedded.database_url(folder)
    if _configure(url):
        server = embedded.get_server(folder)
        server.stop()
        server.start()
    return url


def connect(url: str) -> psycopg.Connection:
    """Return an autocommit connection."""
    return psycopg.connect(url, autocommit=True, application_name="benchmarks")


def database(server: str, name: str, *, template: str = "template1") -> str:
    """Recreate a database from `template` and return its URL."""
    with connect(server) as session:
        session.execute(sql.SQL("DROP DATABASE IF EXISTS {} WITH (FORCE)").format(sql.Identifier(name)))
        session.execute(
            sql.SQL("CREATE DATABASE {} TEMPLATE {}").format(sql.Identifier(name), sql.Identifier(template))
        )
    return urlsplit(server)._replace(path=f"/{name}").geturl()


def analyze_tables(url: str) -> None:
    """Update the planner's statistics for the tables that contain rows, as autovacuum eventually would."""
    tables = "SELECT relid::regclass::text FROM pg_stat_user_tables WHERE pg_relation_size(relid) > 0"
    with connect(url) as session:
        for (table,) in session.execute(tables).fetchall():
            session.execute(f"ANALYZE {table}")


def measure_flush_milliseconds(url: str) -> float:
    """Return how much longer a commit takes if it waits for the server to flush its WAL to disk."""
    seconds: dict[str, list[float]] = {"off": [], "local": []}
    with connect(url) as session:
        session.execute("CREATE TABLE flush_probe ()")
        for mode, samples in seconds.items():
            session.execute(f"SET synchronous_commit = {mode}")
            for _ in range(FLUSH_SAMPLES):
                start = time.perf_counter()
                session.execute("INSERT INTO flush_probe DEFAULT VALUES")
                samples.append(time.perf_counter() - start)
        session.execute("DROP TABLE flush_probe")
    return max(median(seconds["local"]) - median(seconds["off"]), 0.0) * 1000


def _configure(url: str) -> bool:
    """Write the settings; return whether that needs a restart."""
    with connect(url) as session:
        session.execute("CHECKPOINT")
        if session.execute("SHOW max_wal_size").fetchone()[0] == SETTINGS["max_wal_size"]:
            return False
        for name, value in SETTINGS.items():
            session.execute(sql.SQL("ALTER SYSTEM SET {} = {}").format(sql.Identifier(name), value))
    return True


def call_redis(*arguments: str) -> None:
    """Run a command on the server that `run_redis()` has started."""
    subprocess.run(["redis-cli", "-e", "-s", REDIS_SOCKET, *arguments], check=True, stdout=subprocess.DEVNULL)


@contextmanager
def run_redis() -> Iterator[str]:
    """Run the `redis-server` on PATH with its default persistence settings, and yield its version."""
    program = shutil.which("redis-server")
    if program is None:
        raise SystemExit("The comparison with Celery needs redis-server. Install Redis and add it to PATH.")
    version = subprocess.check_output([program, "--version"], text=True).partition("v=")[2].split()[0]
    with tempfile.TemporaryDirectory() as folder:
        command = [program, "--port", "0", "--unixsocket", REDIS_SOCKET, "--dir", folder]
        with Process("Redis", command, log=Path(folder) / "redis.log", env=os.environ) as redis:
            redis.wait_for(REDIS_SOCKET.exists, what="Redis accepts connections")
            try:
                yield version
            finally:
                REDIS_SOCKET.unlink()
