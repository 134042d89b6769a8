"""A rolling deploy: the release's worker keeps running through `migrate`, and then works beside the current code."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from .deployment import Deployment, deploy_release, stop_workers
from .expected import CASE_RECORDS, build_payment_records

pytestmark = pytest.mark.upgrade

NAMES = ("old", "new")


@dataclass(frozen=True, kw_only=True)
class Rollout:
    """A deployment after both versions have worked. `ids` has the result of `rollout.send()` for each sender."""

    site: Deployment
    ids: dict[str, dict[str, int]]
    logs: dict[str, str]


@pytest.fixture(scope="module", params=["processes", "threads"])
def rollout(
    request: pytest.FixtureRequest, release_root: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Rollout]:
    with deploy_release(release_root, tmp_path_factory.mktemp("mixed")) as site:
        harness, old, new = site.harness, site.old, site.new
        old.call("rollout.create_schedule")
        workers = {"old": old.start_worker("--pool", request.param, "--queue-name", "old,ticks")}
        old.call("cases.send_all", "before migrate", "old")
        # The tables change under connections that are already in use.
        harness.wait_all_done(10)
        new.migrate()
        workers["new"] = new.start_worker("--pool", request.param, "--queue-name", "new,ticks")

        ids = {"old": old.call("rollout.send", "old", "new"), "new": new.call("rollout.send", "new", "old")}
        for version, other in ((old, new), (new, old)):
            harness.wait_state(ids[other.name]["payment"], "scheduled")
            version.call("rollout.take_over", ids[other.name]["payment"], version.name)
        site.wait_until_finished("queue IN ('old', 'new')")
        stop_workers(*workers.values())
        yield Rollout(site=site, ids=ids, logs={name: worker.output for name, worker in workers.items()})


def test_old_worker_finishes_the_jobs_that_were_sent_before_migrate(rollout: Rollout) -> None:
    assert rollout.site.get_batch("before migrate") == CASE_RECORDS
    assert set(rollout.site.get_runners("before migrate/%")) == {"old"}


@pytest.mark.parametrize("worker", NAMES)
@pytest.mark.parametrize("sender", NAMES)
def test_each_version_runs_the_jobs_of_each_version(rollout: Rollout, sender: str, worker: str) -> None:
    assert rollout.site.get_batch(f"{sender} to {worker}") == CASE_RECORDS
    assert set(rollout.site.get_runners(f"{sender} to {worker}/%")) == {worker}


@pytest.mark.parametrize(("first", "second"), [("old", "new"), ("new", "old")])
def test_retry_on_the_other_version_keeps_the_idempotency_key_and_once_value(
    rollout: Rollout, first: str, second: str
) -> None:
    values = rollout.site.get_values(f"{first}/payment")
    assert values == build_payment_records(values[0]["key"])
    assert rollout.site.get_runners(f"{first}/payment") == [first, second, second]


@pytest.mark.parametrize("sender", NAMES)
def test_workflow_passes_results_between_the_versions(rollout: Rollout, sender: str) -> None:
    assert rollout.site.get_values(f"{sender}/alternating") == [[11]]
    assert rollout.site.get_values(f"{sender}/late") == [[7]]


def test_versions_share_unique_keys(rollout: Rollout) -> None:
    assert rollout.ids["old"]["unique"] == rollout.ids["new"]["unique"]


def test_versions_share_limit_keys(rollout: Rollout) -> None:
    query = "SELECT DISTINCT limit_key FROM django_pgqueue_job WHERE task = 'shop.tasks.print_label'"
    assert rollout.site.harness.sql(query) == [{"limit_key": "printer:hall"}]


def test_each_occurrence_of_a_schedule_runs_once(rollout: Rollout) -> None:
    occurrences = rollout.site.get_values("frequent")
    assert len(occurrences) == len(set(occurrences)) > 1


@pytest.mark.parametrize("name", NAMES)
def test_worker_warns_only_about_the_tasks_that_fail_on_purpose(rollout: Rollout, name: str) -> None:
    # A worker survives a failed heartbeat or maintenance step, so the jobs' results would not reveal one.
    problems = re.findall(r"^\S+ \S+ (?:WARNING|ERROR|CRITICAL) (.*)", rollout.logs[name], re.MULTILINE)
    assert problems
    assert [text for text in problems if not re.match(r"Job \d+ \(shop.tasks.(fail|hang|pay)\)", text)] == []


@pytest.mark.parametrize("name", NAMES)
def test_admin_shows_the_rows_of_both_versions(rollout: Rollout, name: str) -> None:
    pages = getattr(rollout.site, name).call("pages.visit_all", False)
    assert f"/job/{rollout.ids['old']['unique']}/" in pages["job?ready"]
    assert [sender for sender in NAMES if f"shop.tasks.meet:{sender} to" in pages["limitstate"]] == [*NAMES]


def test_tables_are_consistent(rollout: Rollout) -> None:
    rollout.site.harness.assert_consistent()
