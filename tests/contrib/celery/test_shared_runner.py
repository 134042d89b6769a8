"""An `asyncio.Runner` that several tasks use never gives one job the context of another."""

from collections.abc import Callable

import pytest

from .crashes import start_worker
from .harness import Site

pytestmark = pytest.mark.slow


@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_job_in_a_shared_runner_gets_its_own_context_or_an_error(
    new_site: Callable[..., Site], pool: str
) -> None:
    site = new_site("CELERY_IMPORTS = ['mysite.runners']")
    start_worker(site, pool=pool, slots=1, wait=False)
    site.run("from mysite.runners import *")

    for how in ("kept", "kept, thread", "copied", "copied, thread", "started outside a job"):
        for number in range(2):
            celery_id = site.run("get_job_id.delay(how, how).id", how=how)
            state, value = site.wait_for_result(celery_id)
            if number and "kept" in how:
                assert state == "FAILURE" and "context=contextvars.copy_context()" in value, how
            else:
                assert (state, value) == ("SUCCESS", site.jobs(celery_id)[0].id), how

    first, second = site.wait_for_jobs(site.run("retry_in_runner.delay('kept').id"))
    assert (first.state, second.state, second.headers["parent_job"]) == ("done", "done", first.id)
