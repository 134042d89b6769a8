"""What a job's history says, without the times and ids that differ from run to run."""

from __future__ import annotations

import re

from django_pgqueue.monitoring.explain import JobHistory, get_job_history
from django_pgqueue.monitoring.history import fetch_annotated_job


def load_job_history(job_id: int, *, failures: bool = True, rejections: bool = True, events: bool = True) -> JobHistory:
    job = fetch_annotated_job(job_id, using="default")
    return get_job_history(job, failures=failures, rejections=rejections, events=events, using="default")


def get_history_summary(job_id: int, *, failures: bool = True, rejections: bool = True, events: bool = True) -> list[str]:
    """Return the sentences, with `T` for each time and `N s` for each length of time."""
    summary = load_job_history(job_id, failures=failures, rejections=rejections, events=events).summary
    return [
        re.sub(
            r"\b[\d.]+ (?:ms|s|min|h)\b( \d+ (?:s|min|h))?",
            "N s",
            re.sub(r"\d{4}-\S+ \S+ UTC", "T", str(sentence)),
        )
        for sentence in summary
    ]
