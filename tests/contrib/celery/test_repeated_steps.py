"""A step that an operator repeats leaves no old result, for its caller or for a chord's body."""

from collections.abc import Callable
from pathlib import Path

import pytest

from .crashes import get_result, wait_until_idle
from .harness import Site

pytestmark = [pytest.mark.slow, pytest.mark.compat]


@pytest.mark.nightly_variants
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


@pytest.mark.parametrize(
    "backend",
    ["file://{}", *(pytest.param(each, marks=pytest.mark.nightly) for each in ("redis", "django-db"))],
)
def test_repeated_job_and_its_next_steps_store_their_new_results(
    request: pytest.FixtureRequest, new_site: Callable[..., Site], tmp_path: Path, backend: str
) -> None:
    url = request.getfixturevalue("redis_url") if backend == "redis" else backend.format(tmp_path)
    site = new_site(f"CELERY_IMPORTS = ['mysite.repeated']; CELERY_RESULT_BACKEND = {url!r}")
    site.start_worker("-c1", "--interval=0.1", wait=False)
    keys = ("return", "retry", "replace", "fail")
    site.run(
        """
        from mysite.repeated import *

        for key in keys:
            first = look_up.s(key, key).set(task_id=key)
            chain(first, echo.s(), echo.s().set(task_id=f"{key}-last")).delay()
        """,
        keys=keys,
    )
    wait_until_idle(site)
    assert get_result(site, "return-last") == ("SUCCESS", "old")

    assert site.run(
        "operations.retry(ids, include_done=True).changed", ids=[site.jobs(key)[0].id for key in keys]
    )
    wait_until_idle(site)

    for key in keys[:-1]:
        assert [get_result(site, key), get_result(site, f"{key}-last")] == [("SUCCESS", "new")] * 2, key
    assert get_result(site, "fail") == ("FAILURE", "LookupError")
