"""Remember which of a database's hosts is the primary, and connect to that host first.

psycopg tries the hosts in the configured order. After a failover, an unresponsive first host would therefore
delay every new connection by `connect_timeout`. All threads of a process share the remembered hosts.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper

from .driver import RawConnection

# The connection parameters that have one comma-separated item per host.
_HOST_PARAMETERS = ("host", "hostaddr", "port")
# Maps the configured values of those parameters to the index of the host that last accepted a connection.
_PRIMARY_INDEXES: dict[tuple[str, ...], int] = {}


def can_prefer_last_primary(options: Mapping[str, Any]) -> bool:
    """Return whether a database's OPTIONS require the primary server and don't enable a connection pool."""
    return options.get("target_session_attrs") in ("read-write", "primary") and not options.get("pool")


def prefer_last_primary(connection: BaseDatabaseWrapper) -> None:
    """Make a Django connection try the most recently found primary before the other hosts.

    This applies only if `target_session_attrs` selects the primary. Otherwise, the order of the hosts
    decides which server is used, and must be kept. Django's connection pool opens its own connections.
    """
    if not can_prefer_last_primary(connection.settings_dict["OPTIONS"]):
        return
    if "get_new_connection" in vars(connection):  # This function has already been called.
        return
    open_connection = connection.get_new_connection

    def open_connection_to_primary(params: dict[str, Any]) -> RawConnection:
        key = tuple(str(params.get(name) or "") for name in _HOST_PARAMETERS)
        items_by_parameter = {
            name: text.split(",") for name, text in zip(_HOST_PARAMETERS, key, strict=True) if "," in text
        }
        first = _PRIMARY_INDEXES.get(key, 0)
        rotated = {
            name: ",".join(items[first:] + items[:first]) for name, items in items_by_parameter.items()
        }
        raw: RawConnection = open_connection({**params, **rotated})
        for index, values in enumerate(zip(*items_by_parameter.values(), strict=False)):
            # An empty item stands for libpq's default.
            if all(
                value in ("", str(getattr(raw.info, name)))
                for name, value in zip(items_by_parameter, values, strict=True)
            ):
                _PRIMARY_INDEXES[key] = index
                break
        return raw

    vars(connection)["get_new_connection"] = open_connection_to_primary
