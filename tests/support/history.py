"""Helpers for comparing a job's history without the times that vary between runs."""

import re

from django.db.models import Q

from django_pgqueue.monitoring.job_story.explain import JobHistory, get_job_history
from django_pgqueue.monitoring.job_story.records import fetch_job_with_history_fields


def load_job_history(
    job_id: int, *, failures: bool = True, rejections: bool = True, events: bool = True
) -> JobHistory:
    job = fetch_job_with_history_fields(job_id, using="default")
    visible = {True: Q(), False: Q(pk__in=())}
    return get_job_history(
        job, failures=visible[failures], rejections=visible[rejections], events=events, using="default"
    )


def get_history_summary(
    job_id: int, *, failures: bool = True, rejections: bool = True, events: bool = True
) -> list[str]:
    """Return the job's history summary, with timestamps replaced by `T` and durations by `N s`."""
    summary = load_job_history(job_id, failures=failures, rejections=rejections, events=events).summary
    return [
        re.sub(
            r"\b[\d.]+ (?:ms|s|min|h)\b( \d+ (?:s|min|h))?",
            "N s",
            re.sub(r"\d{4}-\S+ \S+ UTC", "T", str(sentence)),
        )
        for sentence in summary
    ]
