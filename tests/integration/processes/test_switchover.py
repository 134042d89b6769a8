"""A standby takes over, while the old server turns read-only and keeps its connections.

A symbolic link to a server's socket directory stands in for the host name that moves.
"""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from testproject.lab.servers import Server
from tests.integration.processes.workers import probe
from tests.support.harness import ProcessHarness, Worker
from tests.support.server import throwaway_server

pytestmark = pytest.mark.slow

SLOTS = 4


class Cluster:
    """A primary and its standby, with a harness whose own queries go to the standby."""

    def __init__(self, old: Server, new: Server, harness: ProcessHarness) -> None:
        self.old, self.new, self.harness = old, new, harness
        self.host = old.data.with_name("host")
        self.host.symlink_to(old.sockets)

    def start_worker(self, pool: str, /, **options: Any) -> Worker:
        """Start a worker with the default lease and poll interval, so that no heartbeat reveals the switchover."""
        return self.harness.worker(
            *f"--pool {pool} --concurrency {SLOTS} --lease 30 --interval 1 --health-port 127.0.0.1:0".split(),
            settings={"database": {"HOST": str(self.host)}, "options": options},
        )

    def make_old_server_read_only(self) -> None:
        self.harness.sql("ALTER SYSTEM SET default_transaction_read_only = on", url=self.old.url)
        self.harness.sql("SELECT pg_reload_conf()", url=self.old.url)

    def promote_standby(self) -> None:
        (written,) = self.harness.sql("SELECT pg_current_wal_flush_lsn() AS lsn", url=self.old.url)
        is_replayed = "SELECT 1 WHERE pg_last_wal_replay_lsn() >= %s"
        self.harness.wait(
            lambda: bool(self.harness.sql(is_replayed, written["lsn"])), "the standby has caught up"
        )
        self.new.promote()

    def move_host_name(self) -> None:
        link = self.host.with_name("new-host")
        link.symlink_to(self.new.sockets)
        link.replace(self.host)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with throwaway_server() as old, closing(old.standby("standby")) as new:
        new.database = old.database
        new.start()
        with closing(ProcessHarness(new.url, tmp_path / "stage")) as harness:
            harness.sql("CREATE TABLE plain_rows (n int)", url=old.url)
            yield Cluster(old, new, harness)


@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_idle_worker_is_not_ready_until_it_has_followed_the_host_name(cluster: Cluster, pool: str) -> None:
    harness, worker = cluster.harness, cluster.start_worker(pool)
    harness.wait_state(harness.enqueue("insert_row", url=cluster.old.url), "done", url=cluster.old.url)
    assert probe(worker, "/readyz") == 200

    cluster.make_old_server_read_only()
    harness.wait(lambda: probe(worker, "/readyz") == 503, "the worker is not ready", seconds=10)
    harness.assert_remains_true(
        lambda: (probe(worker, "/readyz"), probe(worker, "/healthz")) == (503, 200), 2, "it is only alive"
    )
    cluster.promote_standby()
    harness.enqueue_many("insert_row", 12, max_attempts=1)
    cluster.move_host_name()

    harness.wait(lambda: harness.count("plain_rows") > 1, "a job runs on the new server", seconds=10)
    harness.wait_all_done(13)
    assert harness.count("plain_rows") == 13
    assert probe(worker, "/readyz") == 200


@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("pool", "options", "connections"),
    [
        ("processes", {}, SLOTS),
        ("threads", {}, SLOTS),
        ("threads", {"pool": {"min_size": 2, "max_size": 2}}, 2),
    ],
    ids=["processes", "threads", "Django's pool"],
)
def test_busy_worker_fails_at_most_one_attempt_for_each_connection(
    cluster: Cluster, pool: str, options: dict[str, Any], connections: int
) -> None:
    harness, old_url = cluster.harness, cluster.old.url
    cluster.start_worker(pool, **options)
    for _ in range(SLOTS):
        harness.enqueue("insert_row_and_hold", "end", url=old_url)
    harness.wait_note("started", count=SLOTS)

    cluster.make_old_server_read_only()
    cluster.promote_standby()
    harness.enqueue_many("insert_row", 200, max_attempts=1)
    cluster.move_host_name()
    harness.open("end")

    harness.wait(lambda: harness.states().keys() <= {"done", "failed"}, lambda: str(harness.states()))
    assert harness.count("django_pgqueue_failure") <= connections
    assert harness.count("plain_rows") == harness.states()["done"] >= SLOTS + 200 - connections
