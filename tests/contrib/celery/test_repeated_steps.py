"""A chord's body never receives the results of an earlier run of the step before it."""

from collections.abc import Callable
from pathlib import Path

import pytest

from .crashes import wait_until_idle
from .harness import Site

pytestmark = [pytest.mark.slow, pytest.mark.compat]


@pytest.mark.parametrize("backend", ["file://{}", "django-db"])
def test_step_before_a_chord_gives_new_results_or_cannot_be_retried(
    new_site: Callable[..., Site], tmp_path: Path, backend: str
) -> None:
    site = new_site(
        f"CELERY_IMPORTS = ['mysite.repeated']; CELERY_RESULT_BACKEND = {backend.format(tmp_path)!r}"
    )
    site.start_worker("-c1", "--interval=0.1", wait=False)
    site.run("""
        from mysite.repeated import *

        first = lambda key, ending, task=prepare: task.s(key, ending).set(task_id=key)
        join = lambda key: chord([echo.s(), echo.s()], collect.s(key))
        fixed = lambda key: chord([echo.si("fixed"), echo.si("fixed")], collect.s(key))
        frozen = join("frozen")
        frozen.freeze()

        chain(first("sent", "unserializable"), fixed("sent")).delay()
        chain(first("fenced", "unserializable", prepare_fenced), fixed("fenced")).delay()
        chain(first("failed", "fail"), join("failed")).delay()
        chain(first("unraised", "retry"), join("unraised")).delay()
        chord([first("member", "retry"), echo.s("new")], collect.s("member")).delay()
        first("linked", "return").set(link=[join("linked")]).delay()
        first("frozen", "return").set(link=[frozen]).delay().id
    """)
    wait_until_idle(site)

    retry = "operations.retry(id, include_done=True).changed"
    keys = ("sent", "fenced", "failed", "unraised", "member", "linked", "frozen")
    retried = [key for key in keys if site.run(retry, id=site.jobs(key)[0].id)]
    wait_until_idle(site)

    assert retried == ["fenced", "failed", "linked"]
    assert {key: [note["values"] for note in site.notes(key)] for key in keys} == {
        "sent": [["fixed", "fixed"]],
        "fenced": [["fixed", "fixed"]],
        "failed": [["new", "new"]],
        "unraised": [["new", "new"]],
        "member": [["new", "new"]],
        "linked": [["old", "old"], ["new", "new"]],
        "frozen": [["old", "old"]],
    }
