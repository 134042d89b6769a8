"""Tasks that are steps of flows."""

from __future__ import annotations

from typing import Any

from django.db import transaction

from django_pgqueue import JobContext, chain, task

from .tasks import AT_ONCE, Broken, note, start


@task(takes_context=True)
def tell(context: JobContext, case: str, what: str) -> list[Any]:
    """Return the results before, too."""
    note(case, what)
    return [what, *context.results]


@task(max_attempts=2, backoff=AT_ONCE)
def fail_first(case: str) -> int:
    if start(case) == 1:
        raise Broken
    return 2


@task(max_attempts=1)
def fail() -> None:
    raise Broken


@task(unique_key="{case}")
def build(case: str) -> str:
    return "built"


@task
def enqueue_workflow(case: str) -> None:
    with transaction.atomic():
        chain(tell.s(case, "a"), tell.s(case, "b")).enqueue()
        note(case, "parent")
