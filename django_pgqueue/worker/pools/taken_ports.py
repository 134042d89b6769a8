"""Let a spawned child repeat the startup code of a project that was written for a fork.

That code may open a port, for example for metrics, which the worker already has. The error would end the child's
import, or skip the rest of a `worker_init` receiver. The child's server therefore gets a spare loopback port.
"""

import socket
from collections.abc import Sequence
from typing import Any

LOOPBACK_HOSTS = {socket.AF_INET: "127.0.0.1", socket.AF_INET6: "::1"}


def avoid_taken_ports(ports: Sequence[int]) -> None:
    """Redirect one `bind()` of this process for each of the worker's listening sockets, which have these ports."""
    remaining, original = list(ports), socket.socket.bind

    def bind(sock: socket.socket, address: Any) -> None:
        if sock.family in LOOPBACK_HOSTS and sock.type == socket.SOCK_STREAM and address[1] in remaining:
            remaining.remove(address[1])
            address = (LOOPBACK_HOSTS[sock.family], 0)
        original(sock, address)

    if remaining:
        socket.socket.bind = bind  # type: ignore[method-assign, assignment]
