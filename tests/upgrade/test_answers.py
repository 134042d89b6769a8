"""One version's worker begins a wait, and the other version answers it, times it out or rescues it."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from .deployment import Deployment, deploy_release, stop_workers

pytestmark = pytest.mark.upgrade


@pytest.fixture(scope="module")
def site(release_root: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    with deploy_release(release_root, tmp_path_factory.mktemp("answers")) as site:
        workers = [site.old.start_worker("--pool", "threads", "--queue-name", "old")]
        site.new.migrate()
        workers.append(site.new.start_worker("--pool", "threads", "--queue-name", "new"))
        yield site
        stop_workers(*workers)


@pytest.mark.parametrize(("first", "second"), [("old", "new"), ("new", "old")])
def test_wait_continues_on_the_other_version(site: Deployment, first: str, second: str) -> None:
    harness = site.harness
    timeouts = {f"{first}/answered": [600], f"{first}/reminded": [0, 600], f"{first}/late": [600]}
    answered, reminded, late = timeouts
    ids = getattr(site, first).call("rollout.ask", first, timeouts)
    for job_id in ids.values():
        harness.wait_state(job_id, "scheduled")
    site.new.call("rollout.move_all", second)
    getattr(site, second).call("rollout.answer", answered, reminded)
    harness.sql("UPDATE django_pgqueue_answer SET deadline = now() WHERE key = %s", late)
    site.new.call("rollout.answer", late)
    site.wait_until_finished("true")
    assert [site.get_values(key) for key in timeouts] == [
        ["asked", "yes"],
        ["asked", "asked", "yes"],
        ["asked", "timeout"],
    ]
    assert site.get_runners(reminded) == [first, first, second]
    assert "Traceback" not in harness.logs()


def test_job_that_the_release_has_failed_needs_two_retries(site: Deployment) -> None:
    job_id = site.old.call("rollout.require_answer", "old", "lost")
    site.harness.wait_state(job_id, "failed")
    site.new.call("rollout.answer", "lost")
    for state in ("failed", "done"):
        site.new.call("rollout.retry", job_id, "new")
        site.harness.wait_state(job_id, state)
    assert site.get_values("lost") == ["asked", "yes"]
