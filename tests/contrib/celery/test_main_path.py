"""The main path of Celery support, on real workers. The other modules that start workers are in the slow tier."""

from datetime import datetime, timedelta, timezone

import pytest

from .harness import ClientError, Site

# `django_db` makes these tests run early. Idle processes share out the last tests, and each would start the sites.
pytestmark = pytest.mark.django_db


@pytest.mark.nightly_variants
def test_task_runs_as_a_job_and_stores_its_result(each_site: Site) -> None:
    celery_id = each_site.run("add.delay(1, 2).id")

    assert each_site.wait_for_result(celery_id) == ("SUCCESS", 3)
    (job,) = each_site.jobs(celery_id)
    assert (job.task, job.queue, job.state) == ("celery:mysite.tasks.add", "celery", "done")


def test_message_commits_and_rolls_back_with_the_callers_transaction(site: Site, key: str) -> None:
    site.run("block = transaction.atomic(); block.__enter__()")
    try:
        site.run("add.apply_async((1, 2), task_id=key).id", key=key)
        with pytest.raises(ClientError, match="ZeroDivisionError"):
            site.run("with transaction.atomic(): add.apply_async((1, 2), task_id=key + '-undone'); 1 / 0")
        assert site.jobs(key) == []
    finally:
        site.run("block.__exit__(None, None, None)")

    assert site.wait_for_result(key) == ("SUCCESS", 3)
    assert site.jobs(f"{key}-undone") == []


@pytest.mark.compat
def test_eta_and_countdown_schedule_the_job(site: Site) -> None:
    eta = datetime(2100, 1, 2, 3, 4, tzinfo=timezone(timedelta(hours=5)))
    (at_eta,) = site.jobs(site.run("describe.apply_async(eta=eta).id", eta=eta))
    (counted_down,) = site.wait_for_jobs(site.run("describe.apply_async(countdown=0.3).id"))

    assert (at_eta.state, at_eta.run_after) == ("scheduled", eta)
    assert counted_down.enqueued_at < counted_down.run_after <= counted_down.started_at


def test_autoretry_for_retries_the_task(site: Site, key: str) -> None:
    assert site.call("retry_automatically.apply_async(task_id=key)", key=key) == ("SUCCESS", 1)
    assert len(site.jobs(key)) == 2


@pytest.mark.compat
def test_chord_passes_its_members_results_to_its_body(each_site: Site) -> None:
    assert each_site.call("chord(add.s(n, n) for n in range(5))(total.s())") == ("SUCCESS", 20)


@pytest.mark.parametrize(
    ("workflow", "result"),
    [
        ("add.s(1, 2) | add.s(3) | add.s(4)", 10),
        ("add.s(1, 2) | group(add.s(1), add.s(2) | add.s(3)) | total.s() | add.s(1)", 13),
        ("chord([chord([add.s(1, 1), add.s(2, 2)], total.s()), add.s(3, 3)], total.s())", 12),
        ("add.starmap([(1, 2), (3, 4)]) | total.s()", 10),
        ("replace_with.s(add.s(1, 2)) | add.s(3)", 6),
        ("replace_with.s(group(add.s(1, 2), add.s(3, 4)), in_transaction=False) | total.s()", 10),
        ("chord([replace_with.s(add.s(1, 2) | add.s(3)), retry_automatically.s()], total.s())", 7),
    ],
)
def test_nested_workflow_returns_its_result(site: Site, workflow: str, result: int) -> None:
    assert site.call(f"({workflow}).delay()") == ("SUCCESS", result)


@pytest.mark.parametrize("task", ["write_transactional", "write_in_block"])
def test_fenced_writes_commit_with_the_next_step(each_site: Site, key: str, task: str) -> None:
    each_site.run("link = add.si(1, 2).set(queue='unserved', task_id=key + '-next')", key=key)
    each_site.run(f"{task}.apply_async([key, 'wait'], task_id=key, link=link).id")
    each_site.wait_for_note(key, "waiting")
    rows_before_commit = each_site.count_rows(key)
    each_site.open_gate(key)
    each_site.wait_for_note(key, "on_commit")

    assert rows_before_commit == 0
    transactions = each_site.sql(
        "SELECT xmin::text::bigint FROM django_pgqueue_job WHERE headers ->> 'external_id' IN (%s, %s)",
        key,
        f"{key}-next",
    )
    assert len(transactions) == 2 and transactions[0] == transactions[1]
    assert each_site.count_rows(key) == 1
    assert each_site.jobs(key)[0].max_attempts > 1


def test_uncaught_soft_time_limit_fails_the_task_once(each_site: Site, key: str) -> None:
    state, error = each_site.call("unlimited.apply_async([key], task_id=key, soft_time_limit=0.3)", key=key)

    assert state == "FAILURE" and error.startswith("SoftTimeLimitExceeded")
    assert [(job.state, job.attempts) for job in each_site.jobs(key)] == [("failed", 1)]


@pytest.mark.compat
def test_revoke_cancels_a_waiting_job(site: Site, key: str) -> None:
    state = site.run("r = traced.apply_async(task_id=key, countdown=600); r.revoke(); r.state", key=key)

    assert state == "REVOKED"
    assert [job.state for job in site.jobs(key)] == ["cancelled"]
    note = site.wait_for_note(key, "task_revoked")
    assert (note["terminated"], note["expired"]) == (False, False)
