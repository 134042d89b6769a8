"""End the transactions of a stalled worker, whose locks would keep its jobs from running again.

An expired lease normally frees a job, but a reclaim skips a locked row, and the next attempt waits for any other lock
that the previous one holds. PostgreSQL cannot tell a suspended client from a task that is slow between two queries, so
no idle timeout is safe. The workers table can: a worker is *silent* once its last heartbeat is older than its
`max_silence`, which is at least its longest lease.

Silence alone proves nothing, because an outage or a lock on that table silences healthy workers too. The observer
therefore writes the silent worker's row itself, once a second. If that succeeds CHECKS_BEFORE_TERMINATION times in a
row, the worker could have written its row as well.

Every worker runs `StalledWorkerTerminator` on its maintenance thread. It only releases locks. The ordinary reclaim then
recovers the jobs, and fencing rejects whatever the stalled worker writes later.
"""

from collections.abc import Sequence
from datetime import timedelta

from django.db import ProgrammingError
from django.db.models import Exists, F, OuterRef
from django.db.models.functions import Now

from ..constants import EventKind
from ..db.connections import atomic_with_short_lock_timeout, fetch_as_login_role
from ..db.errors import first_line_of_error, suppress_timeout
from ..db.sessions import OWNERSHIP_MARK, WORKER_ID_SUFFIX_CHARS
from ..db.sql import fetch_all
from ..log import escape_unprintable, log_extra, logger
from ..models import Event, Job, Worker
from ..models.querysets import LastArrayItem

CHECK_SECONDS = 1.0
# After an outage or a lock, a healthy worker writes its row within about two seconds.
CHECKS_BEFORE_TERMINATION = 7

_SILENT_AT = F("seen_at") + F("max_silence")

# The sessions of the given workers that may hold locks. A session is a worker's only if its name has the ownership mark
# and the random suffix of the worker's ID. A restored dump has the rows of another database's workers, so a session in
# another database counts only if the worker's loop or heartbeat is connected to this one.
#
# The last column is how long both the session and the worker's loop have sent no statement, so it stays short if only
# the heartbeat is in trouble. Without `pg_read_all_stats`, another role's session shows no state or time. Ending a
# commit that waits for a synchronous standby would make it visible too early.
SELECT_LOCKING_SESSIONS = f"""
    WITH session AS (
        SELECT worker, pid, application_name, datname, state, backend_xid, wait_event, query_start,
               max(query_start) FILTER (WHERE role = 'loop') OVER same_worker AS loop_query_start,
               max(datname) FILTER (WHERE role IN ('loop', 'heartbeat')) OVER same_worker AS queue_database
        FROM unnest(%s::text[]) AS worker CROSS JOIN pg_stat_activity CROSS JOIN
             split_part(split_part(application_name, right(worker, {WORKER_ID_SUFFIX_CHARS}), 2), ' ', 2) AS role
        WHERE application_name LIKE 'pgqueue %%{OWNERSHIP_MARK}' AND role <> ''
        WINDOW same_worker AS (PARTITION BY worker)
    )
    SELECT worker, pid, application_name, statement_timestamp() - GREATEST(query_start, loop_query_start) FROM session
    WHERE COALESCE(queue_database, datname) = current_database() AND wait_event IS DISTINCT FROM 'SyncRep'
      AND (state <> 'idle' OR backend_xid IS NOT NULL OR pid IN (SELECT pid FROM pg_locks WHERE locktype = 'advisory'))
"""
# If the worker has just resumed, a pooler may have given its session to another client. This checks the name again.
TERMINATE_SESSION = (
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid = %s AND application_name = %s"
)


class StalledWorkerTerminator:
    """Terminates the database sessions in which other workers have stalled. `worker` is the ID of the observer."""

    def __init__(self, *, worker: str, using: str) -> None:
        self._worker = worker
        self._using = using
        self._passed_checks: dict[str, int] = {}  # By the ID of each silent worker that holds locks.
        self._seconds_until_silence: float | None = None
        self._protected_pids: set[int] = set()  # The sessions that this role has failed to terminate.

    def run_once(self) -> int:
        """Check each silent worker that holds locks. Return 0, because the next check must not follow immediately."""
        previous, self._passed_checks = self._passed_checks, {}  # An error restarts every count.
        silent = self._find_silent_workers()
        for worker in {worker for worker, *_ in self._fetch_locking_sessions(list(silent))}:
            self._passed_checks[worker] = 0
            with suppress_timeout(), atomic_with_short_lock_timeout(self._using):
                # This write needs the same locks as a heartbeat. It also makes observers take turns.
                rows = Worker.objects.using(self._using).alias(silent_at=_SILENT_AT)
                if rows.filter(pk=worker, silent_at__lt=Now()).update(seen_at=F("seen_at")):
                    self._passed_checks[worker] = previous.get(worker, 0) + 1
                if self._passed_checks[worker] >= CHECKS_BEFORE_TERMINATION:
                    self._terminate_sessions(worker, silent[worker])
        return 0

    def get_seconds_until_next_run(self) -> float | None:
        """Return when to repeat a check, or when the next worker can become silent, if there is one."""
        if self._passed_checks:
            return CHECK_SECONDS
        return (
            None if self._seconds_until_silence is None else max(self._seconds_until_silence, CHECK_SECONDS)
        )

    def _find_silent_workers(self) -> dict[str, timedelta]:
        """Return the `max_silence` of each silent worker, by its ID."""
        others = Worker.objects.using(self._using).exclude(pk=self._worker).exclude(max_silence=None)
        with atomic_with_short_lock_timeout(self._using):
            rows = list(others.values_list("pk", "max_silence", Now() - F("seen_at")))
        remaining = [(limit - unseen_for).total_seconds() for _, limit, unseen_for in rows]
        self._seconds_until_silence = min([seconds for seconds in remaining if seconds >= 0], default=None)
        return {worker: limit for worker, limit, unseen_for in rows if unseen_for > limit}

    def _fetch_locking_sessions(self, workers: Sequence[str]) -> list[tuple[str, int, str, timedelta | None]]:
        return fetch_as_login_role(SELECT_LOCKING_SESSIONS, [workers], self._using) if workers else []

    def _terminate_sessions(self, worker: str, max_silence: timedelta) -> None:
        terminated = []
        for _, pid, name, quiet_for in self._fetch_locking_sessions([worker]):
            if quiet_for is None:
                self._log_missing_privilege(worker, pid, "its activity is hidden from this role")
            # A session that has sent a statement since then has not stalled, even if its heartbeat has.
            elif quiet_for > max_silence and self._terminate_session(worker, pid, name):
                terminated.append(pid)
        if terminated:
            logger.warning(
                "Worker %s has sent no heartbeat for over %g s. Released its locks by ending its database "
                "sessions (PID %s).",
                escape_unprintable(worker),
                max_silence.total_seconds(),
                ", ".join(map(str, terminated)),
                extra=log_extra("stalled_worker"),
            )
            self._record_events(worker)

    def _terminate_session(self, worker: str, pid: int, name: str) -> bool:
        fetch_all("SELECT pg_stat_clear_snapshot()", None, self._using)
        try:
            return fetch_as_login_role(TERMINATE_SESSION, [pid, name], self._using) == [(True,)]
        except ProgrammingError as error:
            self._log_missing_privilege(worker, pid, first_line_of_error(error))
            return False

    def _log_missing_privilege(self, worker: str, pid: int, reason: str) -> None:
        if pid not in self._protected_pids:
            self._protected_pids.add(pid)
            logger.error(
                "Worker %s has stalled while holding locks, and its database session (PID %s) could not be "
                "ended: %s. Give all workers the same database role.",
                escape_unprintable(worker),
                pid,
                reason,
                extra=log_extra("stalled_worker"),
            )

    def _record_events(self, worker: str) -> None:
        """Add the rollback to the history of the stalled worker's jobs that are not reclaimed yet."""
        events = Event.objects.using(self._using)
        recorded = events.filter(
            job_id=OuterRef("pk"), generation=OuterRef("generation"), kind=EventKind.ROLLED_BACK
        )
        jobs = Job.objects.using(self._using).running().alias(worker=LastArrayItem("worker_ids"))
        events.bulk_create(
            Event(
                job_id=job_id,
                generation=generation,
                kind=EventKind.ROLLED_BACK,
                actor=self._worker,
                note=f"worker {worker} had stalled, so its open transactions were ended",
            )
            for job_id, generation in jobs.filter(~Exists(recorded), worker=worker).values_list(
                "pk", "generation"
            )
        )
