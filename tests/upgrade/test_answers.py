"""Jobs wait for answers while a worker of the release serves other queues, and promotes every queue's jobs."""

from pathlib import Path

import pytest

from .deployment import deploy_release, stop_workers

pytestmark = pytest.mark.upgrade


def test_waits_hold_beside_an_old_worker(release_root: Path, tmp_path: Path) -> None:
    with deploy_release(release_root, tmp_path) as site:
        harness, old, new = site.harness, site.old, site.new
        old_worker = old.start_worker("--pool", "threads", "--queue-name", "old")
        new.migrate()
        ids = new.call("rollout.ask", {"answered": 600, "expired": 600, "deleted": 600})
        worker = new.start_worker("--pool", "threads", "--queue-name", "new")
        harness.wait(lambda: harness.states() == {"scheduled": 3}, harness.logs)
        stop_workers(worker)

        assert old.call("rollout.delete", ids["deleted"])
        new.call("rollout.answer", "answered", "deleted")
        harness.sql("UPDATE django_pgqueue_answer SET deadline = now() WHERE key = 'expired'")
        harness.sql("UPDATE django_pgqueue_job SET run_after = now() WHERE id = %s", ids["expired"])
        harness.wait_state(ids["expired"], "ready")

        worker = new.start_worker("--pool", "threads", "--queue-name", "new")
        site.wait_until_finished("true")
        stop_workers(worker, old_worker)
        assert site.get_values("answered") == ["asked", "yes"]
        assert site.get_values("expired") == ["asked", "timeout"]
        assert not harness.count("django_pgqueue_answer", "deadline IS NOT NULL")
        assert "Traceback" not in old_worker.output
