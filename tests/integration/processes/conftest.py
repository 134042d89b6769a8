"""Fixtures for tests that run real worker processes."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from testproject.lab.proxy import Proxy
from testproject.lab.servers import Server
from tests.support.harness import ProcessHarness
from tests.support.server import throwaway_server


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    """Start a dedicated PostgreSQL server that listens on TCP, for the tests of one module."""
    with throwaway_server(tcp=True) as server:
        yield server


@pytest.fixture
def proxy(server: Server) -> Iterator[Proxy]:
    """Start a fault-injecting TCP proxy in front of the dedicated server."""
    with Proxy(server.target(server.database)) as tcp_proxy:
        yield tcp_proxy


@pytest.fixture
def isolated_harness(server: Server, tmp_path: Path, pool_flags: tuple[str, ...]) -> Iterator[ProcessHarness]:
    """Provide a worker test harness with empty tables on the module's dedicated server."""
    server.start()
    harness = ProcessHarness(server.url, tmp_path / "stage", pool_flags)
    harness.sql(
        "TRUNCATE django_pgqueue_job, django_pgqueue_failure, django_pgqueue_rejection, django_pgqueue_worker CASCADE"
    )
    try:
        yield harness
    finally:
        harness.close()
        server.thaw()


@pytest.fixture
def audit_table(harness: ProcessHarness) -> None:
    """Create a table that records job starts. Its primary key prevents a generation from starting twice."""
    harness.sql("DROP TABLE IF EXISTS process_audit")
    harness.sql(
        "CREATE TABLE process_audit (job_id bigint, generation bigint, pid int, PRIMARY KEY (job_id, generation))"
    )
