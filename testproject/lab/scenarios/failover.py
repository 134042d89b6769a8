"""Scenarios that restart, crash or fail over the PostgreSQL server. They require --embedded."""

from contextlib import ExitStack
from datetime import timedelta

from .. import invariants
from ..context import ScenarioContext
from ..scenario import Scenarios
from ..servers import Server
from ..waiting import pause

scenarios = Scenarios("failover")


@scenarios.add("server-crash", "The server crashes three times under load: nothing is lost or done twice")
def server_crash(lab: ScenarioContext) -> None:
    server = lab.require_server()
    _start_load(lab)
    with ExitStack() as stack:
        stack.callback(server.start)
        for _ in range(3):
            pause(0.5 + lab.random.random())
            server.stop(immediately=True)
            lab.record.event("the server crashes (immediate stop), and is started again")
            server.start()
    lab.observer.reconnect()
    lab.wait_for_all_jobs(within=timedelta(minutes=1))
    lab.stop_workers()
    lab.check_value("every job is done", "SELECT count(*) FROM django_pgqueue_job WHERE state = 'done'", 150)
    invariants.check(lab)


@scenarios.add("failover", "Failover to a synchronous standby preserves all committed work")
def failover(lab: ScenarioContext) -> None:
    primary = lab.require_server().sibling("primary")
    with ExitStack() as stack:
        stack.callback(primary.close)
        primary.start()
        standby = primary.standby("standby")
        stack.callback(standby.close)
        standby.start()
        _enable_synchronous_replication(lab, primary)
        target = lab.create_database(primary)
        both = target.with_params(
            host=f"{primary.sockets},{standby.sockets}", port="5432,5432", target_session_attrs="read-write"
        )
        lab.target = both
        _start_load(lab)
        lab.wait_for_query(
            "some jobs are done", "SELECT count(*) >= 10 FROM django_pgqueue_job WHERE state = 'done'"
        )
        known = lab.observer.run_unrecorded("SELECT id FROM django_pgqueue_job WHERE state = 'done'")
        primary.stop(immediately=True)
        lab.record.event("the primary crashes")
        standby.promote()
        lab.record.event("the standby is promoted; the workers' DSN names both")
        lab.observer.reconnect()
        lab.wait_for_all_jobs(within=timedelta(minutes=1))
        lab.stop_workers()
        lab.check_value(
            "every job is done", "SELECT count(*) FROM django_pgqueue_job WHERE state = 'done'", 150
        )
        still_done = lab.observer.value(
            "SELECT count(*) FROM django_pgqueue_job WHERE state = 'done' AND id = ANY (%s)",
            [row[0] for row in known],
        )
        lab.check(
            "jobs completed before the failover are still done",
            still_done == len(known),
            [still_done, len(known)],
        )
        lab.record.measurement("jobs done before the failover", len(known))
        invariants.check(lab)


@scenarios.add(
    "async-failover",
    "Failover to an asynchronous standby loses claims and reuses their generations,"
    " but writes from the lost claims are rejected",
)
def async_failover(lab: ScenarioContext) -> None:
    primary = lab.require_server().sibling("async-primary")
    with ExitStack() as stack:
        stack.callback(primary.close)
        primary.start()
        target = lab.create_database(primary)
        standby = primary.standby("async-standby")
        stack.callback(standby.close)
        standby.start()
        lab.target = target.with_params(
            host=f"{primary.sockets},{standby.sockets}", port="5432,5432", target_session_attrs="read-write"
        )
        known = lab.enqueue("fenced", 3, gate="old")
        lost = _enqueue_unreplicated_jobs(lab, primary, standby)
        late = lab.worker("A", concurrency=len(known) + len(lost))
        for job_id in (*known, *lost):
            lab.wait_for_checkpoint(job_id)
        late.freeze()  # Otherwise worker A could check its jobs before worker B has claimed them.
        lab.record.event("worker-A is stopped")
        primary.stop(immediately=True)
        lab.record.event("the primary crashes; its standby has none of these claims, nor the last jobs")
        standby.promote()
        lab.record.event("the standby is promoted; the workers' DSN names both")
        lab.observer.reconnect()
        new = lab.enqueue("fenced", 12, gate="new")
        reused_ids = sorted(set(new) & set(lost))
        lab.check("the lost job IDs were reused for new jobs", reused_ids == lost, [reused_ids, lost])
        lab.worker("B", concurrency=len(known) + len(new))
        for job_id in (*known, *new):
            lab.wait_for_checkpoint(job_id)
        late.thaw()
        lab.record.event("worker-A resumes")
        for action in ("renew", "fence"):
            if action == "fence":
                lab.open_gate("old")
            lab.wait_for_query(
                f"each {action} by worker-A is rejected as superseded by a claim with the same generation",
                "SELECT count(DISTINCT job_id) = %s FROM django_pgqueue_rejection WHERE action = %s"
                " AND verdict = 'superseded' AND generation = current_generation AND claimed_at < seen_claimed_at"
                " AND worker LIKE 'worker-A-%%'",
                len(known) + len(lost),
                action,
            )
        lab.check_value(
            "all new jobs are still running",
            f"SELECT count(*) FROM django_pgqueue_job WHERE id >= {min(new)} AND state <> 'running'",
            0,
        )
        lab.open_gate("new")
        lab.wait_for_all_jobs()
        lab.stop_workers()
        lab.check_value(
            "no fenced effect is worker-A's",
            "SELECT count(*) FROM lab_effects WHERE worker LIKE 'worker-A-%'",
            0,
        )
        lab.check_value(
            "every job on the new primary is done",
            "SELECT count(*) FROM django_pgqueue_job WHERE state = 'done'",
            len(known) + len(new),
        )
        invariants.check(lab)


def _enqueue_unreplicated_jobs(lab: ScenarioContext, primary: Server, standby: Server) -> list[int]:
    """Disconnect the standby, enqueue jobs on the primary only, and return their IDs."""
    on_primary = lab.session("primary", primary.target())
    on_standby = lab.session("standby", standby.target())
    lab.until(
        "the standby has caught up",
        lambda: (
            on_standby.value("SELECT pg_last_wal_replay_lsn()")
            == on_primary.value("SELECT pg_current_wal_lsn()")
        ),
    )
    on_standby.run("ALTER SYSTEM SET primary_conninfo = ''")
    on_standby.run_unrecorded("SELECT pg_reload_conf()")
    lab.until(
        "the standby is disconnected",
        lambda: on_primary.value("SELECT count(*) = 0 FROM pg_stat_replication"),
    )
    # PostgreSQL logs sequences 32 values ahead. Skip those values, because the standby will not reuse them.
    lab.observer.run_unrecorded(
        "SELECT nextval(pg_get_serial_sequence('django_pgqueue_job', 'id')) FROM generate_series(1, 32)"
    )
    return lab.enqueue("fenced", 5, gate="old")


def _start_load(lab: ScenarioContext) -> None:
    for task in ("plain", "fenced", "transactional"):
        lab.enqueue(task, 50, seconds=0.1)
    for letter in "AB":
        lab.worker(letter, concurrency=2)


def _enable_synchronous_replication(lab: ScenarioContext, primary: Server) -> None:
    """Make the primary wait for its standby at every commit."""
    session = lab.session("primary", primary.target())
    session.run("ALTER SYSTEM SET synchronous_standby_names = '*'")
    session.run_unrecorded("SELECT pg_reload_conf()")
    lab.until(
        "the standby is synchronous",
        lambda: session.value("SELECT EXISTS (SELECT FROM pg_stat_replication WHERE sync_state = 'sync')"),
    )
