"""What a job's history says, without the times and ids that differ from run to run."""

from __future__ import annotations

import re

from django_pgqueue.monitoring.explain import History, history_of
from django_pgqueue.monitoring.history import job_row


def read(job_id: int, *, failures: bool = True, rejections: bool = True, events: bool = True) -> History:
    job = job_row(job_id, using="default")
    return history_of(job, failures=failures, rejections=rejections, events=events, using="default")


def said(job_id: int, *, failures: bool = True, rejections: bool = True, events: bool = True) -> list[str]:
    """Return the sentences, with `T` for each time and `N s` for each length of time."""
    summary = read(job_id, failures=failures, rejections=rejections, events=events).summary
    return [
        re.sub(
            r"\b[\d.]+ (?:ms|s|min|h)\b( \d+ (?:s|min|h))?",
            "N s",
            re.sub(r"\d{4}-\S+ \S+ UTC", "T", str(sentence)),
        )
        for sentence in summary
    ]
