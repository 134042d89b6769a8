"""The table of recent jobs on the page of a queue, a worker or a limit."""

from __future__ import annotations

from typing import Any

from django.db.models.functions import Now
from django.utils.translation import gettext as _

from ..db.routing import get_queue_database
from ..db.sql import fetch_all
from ..models import Job
from ..models.querysets import LIST_ANNOTATIONS
from ..monitoring.status import MAX_COUNTED_JOBS
from ..policies.limits import ACTIVE_JOB_KEY, BLOCKED_JOB_KEY
from . import display
from .status_page import Table

MAX_RUNNING_JOBS = 10
MAX_WAITING_JOBS = 5
MAX_FINISHED_JOBS = 10
# The number of consecutive jobs that each of the two scans of the primary key reads.
MAX_SCANNED_JOBS = 1_000


def _build_statement(column: str, next_jobs: str) -> str:
    """Return SQL for the IDs of the running, waiting and finished jobs whose `column` equals %(value)s.

    Running jobs come from pgqueue_job_running, and `next_jobs` selects waiting jobs from another partial index. No
    index covers finished jobs, so they are looked for among the newest jobs and among the jobs that precede the
    current ones. During a backlog, the newest jobs have not run yet. Takes no row locks.
    """
    scan = f"SELECT id, state, finished_at, {column} AS value FROM django_pgqueue_job"
    return f"""
        WITH running AS MATERIALIZED (
            SELECT id FROM ({scan} WHERE state = 'running' ORDER BY id LIMIT {MAX_COUNTED_JOBS}) AS j
            WHERE value = %(value)s ORDER BY id LIMIT %(running)s
        ), next AS MATERIALIZED (
            SELECT id, row_number() OVER () AS position FROM ({next_jobs}) AS j
        ), scanned AS MATERIALIZED (
            SELECT DISTINCT * FROM (
                ({scan} ORDER BY id DESC LIMIT {MAX_SCANNED_JOBS})
                UNION ALL
                ({scan} WHERE id < COALESCE((SELECT max(id) FROM running), (SELECT min(id) FROM next))
                 ORDER BY id DESC LIMIT {MAX_SCANNED_JOBS})
            ) AS j WHERE value = %(value)s
        )
        SELECT ARRAY(SELECT id FROM running ORDER BY id),
               ARRAY(SELECT id FROM next ORDER BY position) || ARRAY(
                   SELECT id FROM scanned WHERE state IN ('ready', 'scheduled', 'blocked')
                   ORDER BY id DESC LIMIT {MAX_WAITING_JOBS}),
               ARRAY(SELECT id FROM scanned WHERE state IN ('done', 'failed', 'cancelled')
                     ORDER BY finished_at DESC NULLS LAST, id DESC LIMIT {MAX_FINISHED_JOBS})
    """


QUEUE_JOBS = _build_statement(
    "queue",
    f"""SELECT id FROM django_pgqueue_job WHERE state = 'ready' AND queue = %(value)s
        ORDER BY (-priority), id LIMIT {MAX_WAITING_JOBS}""",
)
LIMIT_JOBS = _build_statement(
    "limit_key",
    # The subquery hides the key from the planner, which would scan the table for a key that many finished jobs have.
    f"""(SELECT id FROM (SELECT id, state FROM django_pgqueue_job AS j WHERE {ACTIVE_JOB_KEY} = (SELECT %(value)s::text)
                         LIMIT {MAX_SCANNED_JOBS}) AS active WHERE state = 'ready' ORDER BY id LIMIT {MAX_WAITING_JOBS})
        UNION ALL
        (SELECT id FROM django_pgqueue_job AS j WHERE {BLOCKED_JOB_KEY} = %(value)s
         ORDER BY (-priority), id LIMIT {MAX_WAITING_JOBS})""",
)
WORKER_JOBS = _build_statement("worker_ids[cardinality(worker_ids)]", "SELECT 0::bigint AS id WHERE false")


def _render_job_link(job: Any) -> str:
    return display.render_link(display.admin_url("job_change", job.pk), str(job.pk))


def build_recent_jobs_table(
    statement: str, value: str, *, link: tuple[str, str], max_running: int = MAX_RUNNING_JOBS
) -> Table | None:
    """Return a table of running, waiting and recently finished jobs, or None if the user may not view jobs.

    `statement` is `QUEUE_JOBS`, `LIMIT_JOBS` or `WORKER_JOBS`, and `value` is the queue name, limit key or worker ID.
    """
    if not display.current_user_can_view("job"):
        return None
    using = get_queue_database()
    ((running, waiting, finished),) = fetch_all(statement, {"value": value, "running": max_running}, using)
    ids = [*running, *list(dict.fromkeys(waiting))[:MAX_WAITING_JOBS], *finished]
    jobs = Job.objects.using(using).defer("payload", "headers", "result", "worker_ids")
    jobs_by_id = jobs.annotate(clock=Now(), **LIST_ANNOTATIONS).in_bulk(ids)
    columns = (_render_job_link, display.state, display.task_name_and_module, display.age, display.attempts)
    return Table(
        title=_("Recent jobs"),
        headings=[_("id"), _("state"), _("task"), _("age"), _("attempts")],
        rows=[[column(jobs_by_id[pk]) for column in columns] for pk in ids if pk in jobs_by_id],
        note="" if ids else _("No recent jobs were found."),
        links=[link],
    )
