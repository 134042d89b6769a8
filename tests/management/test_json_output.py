"""Tests that each command's `--json` prints the expected keys, including those of the reference's sample."""

import json
import re
from collections.abc import Iterator
from datetime import timedelta
from io import StringIO
from typing import Any

import pytest
from django.core.management import call_command
from django.db.models.functions import Now

from django_pgqueue.models import Failure, LimitState, Worker
from tests.project.docs.blocks import ROOT
from tests.support.jobs import new_job

PAGE = (ROOT / "docs/reference/commands.md").read_text()
STATUS_KEYS = {
    "at": "",
    "problems": "severity kind subject text hint job_id",
    "failures": "task kind exception_class count is_partial at job_id message",
    "paused_limits": "key paused_for paused_by_job_id",
    "limits_in_debt": "key in_debt_for",
    "queues": (
        "name health reason served_by is_paused paused_at paused_by resume_at concurrency ready running scheduled "
        "blocked failed overdue expired has_count_timed_out oldest_due_age is_age_partial done_per_minute failure_rate"
    ),
    "workers": (
        "id host pid version queues excluded pool concurrency health running prefetched memory_mb started_at "
        "seen_at drain_requested_at"
    ),
}
JOB_KEYS = (
    "id task queue state priority attempts max_attempts generation unique_key enqueued_at run_after started_at "
    "lease_until cancel_requested_at finished_at shown_state external_attempt payload headers"
)


def iter_printed_paths(value: Any) -> Iterator[str]:
    if isinstance(value, list):
        for item in value:
            yield from iter_printed_paths(item)
    elif isinstance(value, dict):
        for key, item in value.items():
            yield key
            if key not in ("payload", "headers"):  # These contain the project's own keys.
                yield from (f"{key}.{path}" for path in iter_printed_paths(item))


def get_printed_paths(*args: str) -> set[str]:
    """Run a subcommand with `--json`, and return paths such as "queues.name"."""
    out = StringIO()
    call_command("pgqueue", *args, "--json", stdout=out)
    return set(iter_printed_paths(json.loads(out.getvalue())))


@pytest.mark.django_db(transaction=True)
def test_commands_print_exactly_the_expected_keys() -> None:
    job_id = new_job(state="failed", generation=1, worker_ids=["w"], finished_at=Now())
    Failure.objects.create(job_id=job_id, generation=1, kind="error", task="shop.tasks.send")
    new_job()  # No worker serves its queue, which is a problem.
    LimitState.objects.create(key="k", paused_until=Now() + timedelta(hours=1), paused_by_job_id=job_id)
    LimitState.objects.create(key="quota", rate=1, burst=1, tokens=-1000)
    Worker.objects.create(id="w", host="h", pid=1, concurrency=4, queues=["emails"])

    status_paths = get_printed_paths("status", "--timeout", "60")
    nested = {f"{parent}.{key}" for parent, keys in STATUS_KEYS.items() for key in keys.split()}
    assert status_paths == {*STATUS_KEYS, *nested}
    assert get_printed_paths("jobs", "list", "--payload") == set(JOB_KEYS.split())

    (sample,) = re.findall(r"```json\n(.*?)```", PAGE, re.DOTALL)
    assert set(iter_printed_paths(json.loads(sample))) <= status_paths
