"""The current code migrates, shows and finishes the work that the release has left in the database."""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from tests.support.harness import ProcessHarness, Row
from tests.support.release import FORMAT_COMMITS

from .deployment import Deployment, deploy_release, stop_workers
from .expected import CASE_RECORDS, FORMAT_1_RECORDS, build_payment_records

pytestmark = pytest.mark.upgrade

STATES = ("scheduled", "blocked", "ready", "running", "done", "failed", "cancelled")


@dataclass(frozen=True, kw_only=True)
class Upgrade:
    """A migrated deployment, and what it contained before a worker of the current code started.

    `ids` has the jobs that project/shop/history.py names. `rows_before` and `rows_after` surround `migrate`.
    """

    site: Deployment
    ids: dict[str, int]
    rows_before: dict[str, list[Row]]
    rows_after: dict[str, list[Row]]
    pages: dict[str, str]
    results: dict[str, Any]


def get_columns(harness: ProcessHarness) -> dict[str, list[str]]:
    rows = harness.sql(
        "SELECT table_name, array_agg(quote_ident(column_name)) AS names FROM information_schema.columns"
        " WHERE starts_with(table_name, 'django_pgqueue_') GROUP BY table_name"
    )
    return {row["table_name"]: row["names"] for row in rows}


def read_rows(harness: ProcessHarness, columns: dict[str, list[str]]) -> dict[str, list[Row]]:
    return {
        table: sorted(harness.sql(f"SELECT {', '.join(names)} FROM {table}"), key=repr)
        for table, names in columns.items()
    }


def write_history(site: Deployment) -> dict[str, int]:
    """Let the release work, crash one of its workers, and leave a backlog. Return the named jobs' IDs."""
    harness = site.harness
    ids = site.old.call("history.begin")
    doomed = site.old.start_worker("--queue-name", "doomed", "--lease", "3", "--concurrency", "1")
    harness.wait(lambda: harness.job(ids["running"])["progress"], harness.logs)
    doomed.kill()
    worker = site.old.start_worker("--queue-name", "default")
    scheduled = [ids[name] for name in ("scheduled", "waiting", "reminded", "answered") if name in ids]
    site.wait_until_finished("queue = 'default' AND id <> ALL (%s)", [*scheduled, ids["over_rate"]])
    for job_id in scheduled:
        harness.wait_state(job_id, "scheduled")
    stop_workers(worker)
    site.old.call("history.leave_backlog")
    return ids


@pytest.fixture(scope="module", params=FORMAT_COMMITS)
def stored_format(request: pytest.FixtureRequest) -> int:
    return request.param


@pytest.fixture(scope="module")
def upgrade(release_root: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Upgrade]:
    with deploy_release(release_root, tmp_path_factory.mktemp("stored")) as site:
        ids = write_history(site)
        columns = get_columns(site.harness)
        rows_before = read_rows(site.harness, columns)
        site.new.migrate()
        yield Upgrade(
            site=site,
            ids=ids,
            rows_before=rows_before,
            rows_after=read_rows(site.harness, columns),
            pages=site.new.call("pages.visit_all", True),
            results=site.new.call("history.read_results", ids),
        )


@dataclass(frozen=True, kw_only=True)
class Resumption:
    """What the current code did with the release's work. `held_states` was read before the restrictions were lifted."""

    duplicate_id: int
    held_states: dict[str, str]


@pytest.fixture(scope="module")
def resumption(upgrade: Upgrade) -> Resumption:
    site, harness = upgrade.site, upgrade.site.harness
    held = {name: upgrade.ids[name] for name in ("paused", "over_rate")}
    duplicate_id = site.new.call("history.resume", upgrade.ids)
    workers = [site.new.start_worker("--pool", pool) for pool in ("processes", "threads")]
    harness.wait(
        lambda: not harness.count("django_pgqueue_schedule", "enabled AND next_run_at < now()"), harness.logs
    )
    site.wait_until_finished("id <> ALL (%s)", list(held.values()))
    held_states = {name: harness.job(job_id)["state"] for name, job_id in held.items()}
    site.new.call("history.lift_restrictions")
    site.wait_until_finished("true")
    stop_workers(*workers)
    return Resumption(duplicate_id=duplicate_id, held_states=held_states)


# After `migrate`


def test_release_filled_every_table_and_state(upgrade: Upgrade) -> None:
    assert [table for table, rows in upgrade.rows_before.items() if not rows] == []
    states = {row["id"]: row["state"] for row in upgrade.rows_before["django_pgqueue_job"]}
    assert tuple(states[upgrade.ids[state]] for state in STATES) == STATES


def with_recorded_zone(row: dict[str, Any]) -> dict[str, Any]:
    """Migration 0016 fills in the zone of a schedule's next run. The project's TIME_ZONE is UTC."""
    is_unknown = row.get("next_run_zone") == "" and row["next_run_at"] is not None
    return {**row, "next_run_zone": row["time_zone"] or "UTC"} if is_unknown else row


def test_migrate_keeps_every_value(upgrade: Upgrade, stored_format: int) -> None:
    for table, rows in upgrade.rows_before.items():
        expected = list(map(with_recorded_zone, rows)) if stored_format < 3 else rows
        assert upgrade.rows_after[table] == expected, table


def test_results_are_readable(upgrade: Upgrade) -> None:
    results = {state: tuple(upgrade.results[state].values()) for state in STATES}
    total = {"total": "19,90 €"}
    assert results == {
        "scheduled": ("READY", ["scheduled", "retry"], None, ["builtins.ConnectionError"]),
        "blocked": ("READY", ["blocked"], None, []),
        "ready": ("READY", ["ready", "original"], None, []),
        "running": ("RUNNING", ["running", "hang"], None, []),
        "done": ("SUCCESSFUL", ["done", total], total, []),
        "failed": ("FAILED", ["failed", "fail"], None, ["django_pgqueue.exceptions.DoNotRetry"]),
        "cancelled": ("FAILED", ["cancelled", "never"], None, []),
    }


@pytest.mark.parametrize("state", STATES)
def test_admin_lists_the_jobs_in_each_state(upgrade: Upgrade, state: str) -> None:
    assert f"/job/{upgrade.ids[state]}/" in upgrade.pages[f"job?{state}"]


@pytest.mark.parametrize(
    ("name", "texts"),
    [
        ("done", ["shop.tasks.echo", "19,90 €"]),
        ("failed", ["The address is unknown."]),
        ("scheduled", ["The warehouse is closed."]),
        ("running", ["Packing the parcel"]),
        ("cancelled", ["by ada"]),
        ("blocked", ["Workflow", "<strong>add</strong>"]),
        ("over_rate", ["shop.tasks.echo_daily"]),
    ],
)
def test_admin_shows_the_details_of_a_job(upgrade: Upgrade, name: str, texts: list[str]) -> None:
    page = upgrade.pages[f"job/{upgrade.ids[name]}"]
    assert [text for text in texts if text not in page] == []


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("dashboard", "later"),
        ("failure", "The warehouse is closed."),
        ("limitstate", "shop.tasks.meet:stored/limit_override"),
        ("queue", "doomed"),
        ("queue/paused", "by ada"),
        ("schedule", "Asia/Tokyo"),
        ("taskstats", "shop.tasks.pay"),
        ("worker", "doomed"),
    ],
)
def test_admin_shows_the_other_rows(upgrade: Upgrade, name: str, text: str) -> None:
    assert text in upgrade.pages[name]


def test_admin_lists_the_rejection(upgrade: Upgrade) -> None:
    assert f"/job/{upgrade.ids['rejected']}/" in upgrade.pages["rejection"]


# After the current code's workers have run


@pytest.fixture
def site(upgrade: Upgrade, resumption: Resumption) -> Deployment:
    return upgrade.site


def test_waiting_jobs_run_to_the_right_results(site: Deployment, stored_format: int) -> None:
    assert site.get_batch("stored") == (CASE_RECORDS if stored_format > 1 else FORMAT_1_RECORDS)
    assert set(site.get_runners("stored/%")) == {"new"}


@pytest.mark.parametrize("label", ["scheduled", "running", "failed", "failed_step"])
def test_next_attempt_keeps_the_idempotency_key_and_once_value(site: Deployment, label: str) -> None:
    values = site.get_values(label)
    assert values == build_payment_records(values[0]["key"])
    assert site.get_runners(label) == ["old", "new", "new"]


@pytest.mark.parametrize(
    ("label", "values", "runners"),
    [
        ("blocked", [[11, 2]], ["new"]),
        ("after_failure", [["shipped"]], ["new"]),
        ("half_chain", [3], ["new"]),
        ("half_chord", [[3, 30]], ["new"]),
        ("half_retry", ["0 retries", "1 retries"], ["old", "new"]),
    ],
)
def test_half_finished_work_continues(site: Deployment, label: str, values: list, runners: list[str]) -> None:
    assert (site.get_values(label), site.get_runners(label)) == (values, runners)


def test_grown_workflow_continues_and_is_undone(site: Deployment, stored_format: int) -> None:
    values = [site.get_values(label) for label in ("grown", "grown_undone")]
    assert values == ([[[5], "attempt 1"], ["undone"]] if stored_format > 1 else [[], []])


@pytest.mark.parametrize(
    ("key", "runners"),
    [("waiting", "old new"), ("answered", "old new"), ("reminded", "old old new"), ("early", "new new")],
)
def test_waiting_job_keeps_its_steps_and_timeouts(site: Deployment, stored_format: int, key, runners) -> None:
    runners = runners.split() if stored_format > 2 else []
    assert site.get_runners(key) == runners
    assert site.get_values(key) == [*["asked"] * (len(runners) - 1), "yes"][: len(runners)]


def test_finished_jobs_do_not_run_again(site: Deployment) -> None:
    assert (site.get_runners("done"), site.get_runners("cancelled")) == (["old"], [])


def test_unique_key_still_absorbs_a_duplicate(upgrade: Upgrade, resumption: Resumption) -> None:
    assert resumption.duplicate_id == upgrade.ids["ready"]
    assert upgrade.site.get_values("ready") == ["original"]


def test_pause_and_spent_rate_hold_until_they_are_lifted(site: Deployment, resumption: Resumption) -> None:
    assert resumption.held_states == {"paused": "ready", "over_rate": "blocked"}
    assert (site.get_values("paused"), site.get_values("rate")) == (["resumed"], ["first", "second"])


def test_enabled_schedules_run_their_latest_missed_occurrence(site: Deployment) -> None:
    def get_new_year(zone: str) -> str:
        return (
            datetime(datetime.now(ZoneInfo(zone)).year, 1, 1, tzinfo=ZoneInfo(zone))
            .astimezone(UTC)
            .isoformat()
        )

    assert site.get_values("declared_schedule") == ["2020-01-01T00:00:00+00:00", get_new_year("UTC")]
    assert site.get_values("created_schedule") == [get_new_year("Asia/Tokyo")]
    assert site.get_values("disabled_schedule") == []


def test_tables_are_consistent(site: Deployment) -> None:
    site.harness.assert_consistent()
