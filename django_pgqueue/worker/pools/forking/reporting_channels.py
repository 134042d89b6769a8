"""Recognize the connections and pipes through which a project sends logs and telemetry.

No job reads a reply from them, so they are no reason to spawn the children of a project that expects a fork.
`obstacles` calls this module. Such a channel is found by following references from a library's public objects.
"""

import gc
import logging
import socket
import sys
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from http.client import HTTPConnection
from multiprocessing.connection import Connection
from typing import Any
from urllib.parse import urlsplit

from ...process.telemetry import get_opentelemetry_providers

# The search enters only these containers, and the objects of these packages.
_CONTAINERS = (dict, list, tuple, set, deque)
_PACKAGES = {
    "logging",
    "loguru",
    "multiprocessing",
    "opentelemetry",
    "queue",
    "requests",
    "sentry_sdk",
    "urllib3",
}


@dataclass(slots=True)
class ReportingChannels:
    """The channels that children may inherit.

    Attributes:
        descriptors: The sockets and queues of log handlers.
        servers: The ports and socket paths of Datadog's agent and OpenTelemetry's collectors. The native code of
            ddtrace and gRPC connects to them, and reconnects after a fork.
    """

    descriptors: set[int] = field(default_factory=set)
    servers: set[int | str] = field(default_factory=set)

    def add_server(self, url: object) -> None:
        """Add the server at a URL or a "host:port", unless it has a port that other servers use too."""
        with suppress(ValueError):
            parts = urlsplit(str(url) if "://" in str(url) else f"//{url}")
            if parts.scheme == "unix":
                self.servers.add(parts.path)
            elif parts.port and parts.port not in (80, 443):
                self.servers.add(parts.port)


def disconnect_reporting_clients(log_handlers: set[logging.Handler]) -> ReportingChannels:
    """Close the idle HTTP connections of telemetry clients, which reconnect when needed. Return the other channels."""
    channels = ReportingChannels()
    if tracer := getattr(sys.modules.get("ddtrace.trace"), "tracer", None):
        channels.add_server(getattr(tracer, "agent_trace_url", None))
    roots = [
        *log_handlers,
        *get_opentelemetry_providers(),
        getattr(sys.modules.get("loguru"), "logger", None),
    ]
    if get_sentry_client := getattr(sys.modules.get("sentry_sdk"), "get_client", None):
        roots.append(get_sentry_client().transport)
    for each in _iter_reachable_objects(roots):
        with suppress(OSError):  # The channel is closed.
            if issubclass(type(each), HTTPConnection):
                each.close()
            elif issubclass(type(each), socket.socket | Connection):
                channels.descriptors.add(each.fileno())
            elif str(type(each).__module__).startswith("opentelemetry.exporter."):
                channels.add_server(getattr(each, "_endpoint", None))
    return channels


def _iter_reachable_objects(pending: list[Any]) -> Iterator[Any]:
    seen = {}  # Keeps the objects alive, so that their IDs are not reused.
    while pending:
        if id(each := pending.pop()) in seen:
            continue
        seen[id(each)] = each
        yield each
        packages = {str(base.__module__).partition(".")[0] for base in type(each).__mro__}
        if issubclass(type(each), _CONTAINERS) or packages & _PACKAGES:
            pending += gc.get_referents(each)
