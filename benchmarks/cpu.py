"""Read process CPU times from /proc. Systems without /proc report zero."""

from __future__ import annotations

import os
from contextlib import suppress

import psycopg

TICKS = os.sysconf("SC_CLK_TCK")
SESSIONS = """
    SELECT pid FROM pg_stat_activity
    WHERE datname = current_database() AND backend_type = 'client backend' AND application_name <> 'benchmarks'
"""


def get_process_tree_cpu(pid: int) -> float:
    """Return the CPU seconds used by a process and its running descendants."""
    parents = {}
    for entry in filter(str.isdecimal, _list_proc_entries()):
        with suppress(OSError):
            parents[int(entry)] = int(_stat(int(entry))[1])
    family = [pid]
    for member in family:
        family += [child for child, parent in parents.items() if parent == member]
    return sum(map(_seconds, family))


def get_backend_cpu(session: psycopg.Connection) -> dict[int, float]:
    """Return CPU seconds by PID for this database's local backends, excluding the benchmark's own
    connections.
    """
    return {pid: _seconds(pid) for (pid,) in session.execute(SESSIONS) if _is_postgres(pid)}


def _seconds(pid: int) -> float:
    with suppress(OSError):
        fields = _stat(pid)
        return (int(fields[11]) + int(fields[12])) / TICKS
    return 0.0


def _stat(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat from the state on."""
    with open(f"/proc/{pid}/stat") as stat:
        return stat.read().rpartition(")")[2].split()


def _is_postgres(pid: int) -> bool:
    with suppress(OSError), open(f"/proc/{pid}/cmdline", "rb") as command:
        return command.read().startswith(b"postgres:")
    return False


def _list_proc_entries() -> list[str]:
    return os.listdir("/proc") if os.path.isdir("/proc") else []
