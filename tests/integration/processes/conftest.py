"""What the tests with real workers write into."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from testproject.lab.proxy import Proxy
from testproject.lab.servers import Server
from tests.support.server import throwaway_server
from tests.support.stage import Stage


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    """Start a server for the tests of one module, which other tests do not notice; workers reach it by TCP."""
    with throwaway_server(tcp=True) as server:
        yield server


@pytest.fixture
def proxy(server: Server) -> Iterator[Proxy]:
    """Stand between workers and that server."""
    with Proxy(server.target(server.database)) as tcp_proxy:
        yield tcp_proxy


@pytest.fixture
def isolated_stage(server: Server, tmp_path: Path) -> Iterator[Stage]:
    """Give a stage on the module's `server`, migrated and empty."""
    server.start()
    stage = Stage(server.url, tmp_path / "stage")
    stage.sql(
        "TRUNCATE django_pgqueue_job, django_pgqueue_failure, django_pgqueue_rejection, django_pgqueue_worker CASCADE"
    )
    try:
        yield stage
    finally:
        stage.close()
        server.thaw()


@pytest.fixture
def audit_table(stage: Stage) -> None:
    """Make a table in which every start of a job leaves a row; its key refuses a second one."""
    stage.sql("DROP TABLE IF EXISTS process_audit")
    stage.sql(
        "CREATE TABLE process_audit (job_id bigint, generation bigint, pid int, PRIMARY KEY (job_id, generation))"
    )
