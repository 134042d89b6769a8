"""Runs three Patroni nodes, etcd, HAProxy and PgBouncer on the loopback interface. Linux only."""

import json
import os
import shutil
import signal
import socket
import sys
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, Request, build_opener

from testproject.lab.binaries import find_programs
from testproject.lab.processes import Children, Process
from testproject.lab.servers import get_runnable_programs, get_server_user
from testproject.lab.target import Target
from testproject.lab.waiting import until

HOST = "127.0.0.1"
CONNECT_TIMEOUT_SECONDS = 2
WITHIN = timedelta(minutes=3)
EVERY = timedelta(milliseconds=250)

# Patroni's own default for `ttl` is 30 seconds, and its minimum is 20.
CLUSTER_SETTINGS = {
    "ttl": 20,
    "loop_wait": 2,
    "retry_timeout": 9,
    "synchronous_mode": True,
    "synchronous_mode_strict": True,
    "synchronous_node_count": 2,  # Either standby can be promoted.
    "postgresql": {"use_pg_rewind": True},
}
HAPROXY_CONFIG = """\
listen primary
    bind {host}:{port}
    mode tcp
    timeout connect 2s
    timeout client 30m
    timeout server 30m
    option httpchk GET /primary
    default-server inter 1s fall 3 rise 2 on-marked-down shutdown-sessions
{servers}
"""
PGBOUNCER_CONFIG = """\
[databases]
* = host={host} port={haproxy_port} user=postgres

[pgbouncer]
listen_addr = {host}
listen_port = {port}
unix_socket_dir =
auth_type = any
pool_mode = transaction
default_pool_size = 24
server_login_retry = 1
log_connections = 0
log_disconnections = 0
"""


@dataclass
class Node:
    """A PostgreSQL server and the Patroni process that manages it."""

    name: str
    port: int
    api_port: int
    data: Path
    patroni: Process | None = None

    def target(self, database: str = "postgres") -> Target:
        """Return the parameters for connecting to this server."""
        return _build_target(database, host=HOST, port=str(self.port))

    def request(self, path: str, body: object = None) -> str:
        """Call Patroni's REST API and return the response. Raise OSError unless the status is 2xx."""
        data = None if body is None else json.dumps(body).encode()
        request = Request(f"http://{HOST}:{self.api_port}{path}", data=data)
        with build_opener(ProxyHandler({})).open(request, timeout=60) as response:
            return response.read().decode()

    def is_primary(self) -> bool:
        """Return whether Patroni reports that this server is the running primary."""
        with suppress(OSError):
            return bool(self.request("/primary"))
        return False

    def count_synchronous_standbys(self) -> int:
        """Return the number of synchronous standbys in this node's view of the cluster."""
        with suppress(OSError):
            members = json.loads(self.request("/cluster"))["members"]
            return sum(member["role"] == "sync_standby" for member in members)
        return 0

    def kill(self) -> None:
        """Send SIGKILL to Patroni, the postmaster and its children, as if their host had crashed."""
        if self.patroni is None:
            return
        self.patroni.kill()
        self.patroni = None
        with suppress(OSError, ValueError):  # PostgreSQL is not running.
            postmaster = int((self.data / "postmaster.pid").read_text().partition("\n")[0])
            os.kill(postmaster, signal.SIGSTOP)  # It must not start more children.
            children = Path(f"/proc/{postmaster}/task/{postmaster}/children").read_text().split()
            for pid in (*map(int, children), postmaster):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


class Cluster:
    """A Patroni cluster in `folder`. `cleanup` stops every process that `start()` has started."""

    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        self._folder = folder
        self._cleanup = cleanup
        self._user = get_server_user()
        self._children = Children(folder)
        if self._user:
            shutil.chown(folder, self._user)
        ports = iter(_find_free_ports(10))
        self.nodes = [Node(name, next(ports), next(ports), folder / name) for name in ("n1", "n2", "n3")]
        self._etcd_port, self._etcd_peer_port, self._haproxy_port, self._pgbouncer_port = ports

    def start(self) -> None:
        """Start all programs, and wait until the first node is the primary and has two synchronous standbys."""
        self._cleanup.callback(self._children.close)
        self._start_etcd()
        first, *others = self.nodes
        self._start_patroni(first)
        until(first.is_primary, "the first node is the primary", within=WITHIN, every=EVERY)
        for node in others:
            self._start_patroni(node)
        self._start_haproxy_and_pgbouncer()
        self.wait_for_standbys(first)

    def wait_for_standbys(self, primary: Node) -> None:
        """Wait until both other nodes are synchronous standbys of `primary`."""
        until(
            lambda: primary.is_primary() and primary.count_synchronous_standbys() == 2,
            f"{primary.name} has two synchronous standbys",
            within=WITHIN,
            every=EVERY,
        )

    def multi_host_target(self, database: str, *, first: Node) -> Target:
        """Return connection parameters that list every node, starting with `first`."""
        nodes = sorted(self.nodes, key=lambda node: node is not first)
        return _build_target(
            database,
            host=",".join(HOST for _ in nodes),
            port=",".join(str(node.port) for node in nodes),
            target_session_attrs="read-write",
        )

    def pgbouncer_target(self, database: str) -> Target:
        """Return the parameters for connecting through PgBouncer, which connects through HAProxy."""
        return _build_target(database, host=HOST, port=str(self._pgbouncer_port))

    def make_unresponsive(self, node: Node) -> None:
        """Listen on a killed node's port without ever replying, so that connection attempts time out."""

        def try_listen() -> bool:
            with suppress(OSError):  # The killed postmaster has not released the port yet.
                return bool(self._cleanup.enter_context(socket.create_server((HOST, node.port))))
            return False

        until(try_listen, f"the port of {node.name} is free")

    def _start_etcd(self) -> None:
        client, peer = (f"http://{HOST}:{port}" for port in (self._etcd_port, self._etcd_peer_port))
        self._start(
            "etcd",
            f"--data-dir={self._folder / 'etcd'}",
            f"--listen-client-urls={client}",
            f"--advertise-client-urls={client}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            f"--initial-cluster=default={peer}",
        ).wait_for_output("ready to serve client requests")

    def _start_patroni(self, node: Node) -> None:
        address, api_address = f"{HOST}:{node.port}", f"{HOST}:{node.api_port}"
        config: dict[str, Any] = {
            "scope": "pgqueue",
            "name": node.name,
            "etcd3": {"host": f"{HOST}:{self._etcd_port}"},
            "watchdog": {"mode": "off"},
            "restapi": {"listen": api_address, "connect_address": api_address},
            "bootstrap": {
                "dcs": CLUSTER_SETTINGS,
                "initdb": [{"encoding": "UTF8"}, {"locale": "C"}, "no-sync"],
            },
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": str(node.data),
                "bin_dir": str(get_runnable_programs(find_programs(), self._folder, self._user)),
                "pgpass": f"{node.data}.pgpass",
                "basebackup": [{"checkpoint": "fast"}, "no-sync"],
                "parameters": {
                    "unix_socket_directories": "",
                    # A killed server would leave its segments in /dev/shm.
                    "dynamic_shared_memory_type": "mmap",
                },
                "pg_hba": [f"host {database} all {HOST}/32 trust" for database in ("all", "replication")],
                "authentication": {
                    "superuser": {"username": "postgres", "password": "unused"},
                    "replication": {"username": "replicator", "password": "unused"},
                },
            },
        }
        self._cleanup.callback(node.kill)
        node.patroni = self._start("patroni", self._write(f"{node.name}.yml", json.dumps(config)))

    def _start_haproxy_and_pgbouncer(self) -> None:
        servers = "\n".join(
            f"    server {node.name} {HOST}:{node.port} check port {node.api_port}" for node in self.nodes
        )
        haproxy = HAPROXY_CONFIG.format(host=HOST, port=self._haproxy_port, servers=servers)
        self._start("haproxy", "-db", "-n", "200", "-f", self._write("haproxy.cfg", haproxy))
        pgbouncer = PGBOUNCER_CONFIG.format(
            host=HOST, port=self._pgbouncer_port, haproxy_port=self._haproxy_port
        )
        self._start("pgbouncer", self._write("pgbouncer.ini", pgbouncer)).wait_for_output("process up")

    def _write(self, name: str, text: str) -> Path:
        path = self._folder / name
        path.write_text(text)
        path.chmod(0o644)
        return path

    def _start(self, program: str, *arguments: str | Path) -> Process:
        path = shutil.which(program)
        if path is None:
            sys.exit(f"{program} is not on the PATH. Run `.ci/nightly patroni`, which installs it.")
        env = {name: os.environ[name] for name in ("PATH", "LD_LIBRARY_PATH") if name in os.environ}
        return self._children.process(program, [path, *arguments], env=env, user=self._user)


def _build_target(database: str, **params: str) -> Target:
    return Target(
        params={
            "dbname": database,
            "user": "postgres",
            "connect_timeout": str(CONNECT_TIMEOUT_SECONDS),
            **params,
        }
    )


def _find_free_ports(count: int) -> list[int]:
    """Return free ports below the ephemeral range, which no client can occupy while a server restarts."""
    ports = []
    for port in range(20_000 + os.getpid() % 1000 * 10, 32_000):
        with suppress(OSError), socket.create_server((HOST, port)):
            ports.append(port)
        if len(ports) == count:
            break
    return ports
