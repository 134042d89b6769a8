"""Flows, run by a real worker: what goes on when, and what becomes of the others when one is not done."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.db import connection, transaction

from django_pgqueue import JobContext, Snooze, chain, consumer, group, operations, task
from django_pgqueue.constants import FailureKind, State, Verdict
from django_pgqueue.exceptions import PrerequisiteFailed
from django_pgqueue.jobs import finish, outcomes
from django_pgqueue.maintenance import expire as maintenance_expire
from django_pgqueue.maintenance import promote
from django_pgqueue.maintenance import prune as maintenance_prune
from django_pgqueue.maintenance.prune import RetentionRule
from django_pgqueue.models import Failure, Job, Prerequisite
from django_pgqueue.policies import workflows
from django_pgqueue.policies.workflows import resolve_dependents, unblock_dependents
from testproject.lab.waiting import until
from tests.support.tools import claim_one, expire, new_job, row, session
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db(transaction=True)

HOUR = timedelta(hours=1)


@task(takes_context=True)
def add(context: JobContext, number: int) -> int:
    """Add a number to the results before."""
    return number + sum(context.results)


@task(takes_context=True)
def collect(context: JobContext) -> list[Any]:
    """Return the results before."""
    return context.results


@task(takes_context=True)
async def acollect(context: JobContext) -> list[Any]:
    """Return the results before."""
    return await context.aresults()


@task(max_attempts=1)
def fail() -> None:
    """Fail."""
    raise ValueError("no")


@task(limit="key", concurrency=1)
def limited() -> None:
    """Do nothing."""


@task(unique_key="{key}")
def unique(key: str, value: int = 0) -> str:
    """Return the key."""
    return f"{key}{value}"


@task(takes_context=True)
def snooze_once(context: JobContext) -> int:
    """Run twice."""
    if context.generation == 1:
        raise Snooze(timedelta(0))
    return context.generation


def states() -> list[str]:
    return list(Job.objects.order_by("pk").values_list("state", flat=True))


def sweep() -> int:
    return workflows.WorkflowScanner(using="default").run_once()


def test_a_chain_runs_in_order_and_each_step_has_the_result_before() -> None:
    results = chain(add.s(1), add.s(2), add.s(3)).enqueue()
    assert states() == ["ready", "blocked", "blocked"]
    run_worker()
    assert states() == ["done"] * 3
    assert [result.return_value for result in results] == [1, 3, 6]
    assert not Job.objects.filter(awaits_prerequisites__isnull=False).exists()


def test_groups_in_a_chain_have_all_results_in_order() -> None:
    flow = chain(add.s(1), group(add.s(n) for n in range(20)), acollect.s(), group(collect.s(), collect.s()))
    results = flow.enqueue()
    run_worker("--concurrency", "8")
    assert results[21].return_value == list(range(1, 21))
    assert results.last.return_value == [list(range(1, 21))]


def test_an_empty_group_gives_no_results_and_what_follows_waits_for_the_step_before_it() -> None:
    (alone,) = group([]).then(collect.s()).enqueue()
    first, last = chain(add.s(1), group([]), collect.s()).enqueue()
    assert states() == ["ready", "ready", "blocked"]
    run_worker()
    for result in (alone, first, last):
        result.refresh()
    assert (alone.return_value, first.return_value, last.return_value) == ([], 1, [])


def test_a_failed_step_cancels_all_that_follows_and_its_retry_revives_them() -> None:
    results = chain(add.s(1), fail.s(), add.s(2), add.s(3)).enqueue()
    run_worker()
    assert states() == ["done", "failed", "cancelled", "cancelled"]
    failed, *others = (int(result.id) for result in list(results)[1:])
    assert [(item.job_id, item.kind) for item in Failure.objects.order_by("pk")][1:] == [
        (others[0], FailureKind.PREREQUISITE),
        (others[1], FailureKind.PREREQUISITE),
    ]
    assert f"Job {failed} ({fail.module_path}), a prerequisite of this job, has failed." in results[2].errors[0].traceback
    assert results[2].errors[0].exception_class is PrerequisiteFailed
    assert f"Job {others[0]} " in results[3].errors[0].traceback

    Job.objects.filter(pk=failed).update(task=add.module_path, payload={"args": [10], "kwargs": {}})
    assert operations.retry(failed)
    assert states() == ["done", "ready", "blocked", "blocked"]
    run_worker()
    assert results.last.return_value == 16


def test_what_a_person_has_cancelled_is_not_revived_with_what_it_needs() -> None:
    first, second, third = chain(fail.s(), add.s(1), add.s(2)).enqueue()
    run_worker()
    operations.retry(first)
    assert operations.cancel(second)
    assert states() == ["ready", "cancelled", "cancelled"]
    run_worker()
    operations.retry(first)
    assert states() == ["ready", "cancelled", "cancelled"]
    operations.retry(second)  # waits for the first again, and the third for it
    assert states() == ["ready", "blocked", "blocked"]
    assert third.id


def test_a_step_retried_by_itself_waits_for_what_is_not_done_and_is_cancelled_again() -> None:
    _, second = chain(fail.s(), add.s(1)).enqueue()
    run_worker()
    assert str(operations.retry(second)) == "blocked"
    assert sweep() == 1
    assert states() == ["failed", "cancelled"]


def test_a_batch_leaves_no_step_waiting_that_somebody_had_locked_when_it_was_to_be_cancelled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("django_pgqueue.policies.workflows.resolve_dependents", lambda lost, using: [])
    chain(fail.s(), add.s(1), add.s(2)).enqueue()
    run_worker()
    assert states() == ["failed", "cancelled", "cancelled"]


def test_on_failure_run_waits_for_every_end_and_has_none_for_what_is_not_done() -> None:
    flow = group(add.s(1), fail.s(), add.s(3)).then(collect.s(), on_failure="run")
    results = flow.then(collect.s()).enqueue()
    operations.cancel(results[0])
    assert states() == ["cancelled", "ready", "ready", "blocked", "blocked"]
    run_worker()
    assert results[3].return_value == [None, None, 3]
    assert results.last.return_value == [[None, None, 3]]


@pytest.mark.parametrize("how", ["cancel", "delete", "expire", "exhaust", "consumer", "revoke lease"])
def test_whatever_ends_a_step_decides_on_those_that_wait(how: str) -> None:
    """No path forgets them: there is no sweep here."""
    given = {"expires": timedelta(seconds=0.1)} if how == "expire" else {}
    first, _, _ = chain(add.using(**given).s(1), add.s(2), add.s(3)).enqueue()
    job_id = int(first.id)
    match how:
        case "cancel":
            operations.cancel(first)
        case "delete":
            operations.delete(first)
        case "expire":
            until(lambda: maintenance_expire.expire() == 1, "it has expired", within=timedelta(seconds=10))
        case "exhaust":
            claim_one()
            Job.objects.filter(pk=job_id).update(max_attempts=1)
            expire(job_id)
            assert maintenance_expire.ExhaustedJobFinalizer(using="default").run_once() == 1
        case "consumer":
            assert consumer.fail(claim_one(), ValueError("no")) == Verdict.ACCEPTED
        case "revoke lease":
            lease = claim_one()
            operations.cancel(first)
            operations.revoke_lease(first, generation=lease.generation)
    assert states()[-2:] == ["cancelled", "cancelled"]


def test_a_consumer_of_ones_own_releases_what_waits() -> None:
    chain(add.s(1), add.s(2)).enqueue()
    assert consumer.complete(claim_one(), 1) == Verdict.ACCEPTED
    assert states() == ["done", "ready"]


def test_a_job_that_completes_itself_or_runs_again_releases_what_waits_when_it_is_done() -> None:
    results = chain(complete_itself.s(), snooze_once.s(), collect.s()).enqueue()
    run_worker()
    run_worker()
    assert results.last.return_value == [2]


@task(takes_context=True)
def complete_itself(context: JobContext) -> None:
    """Complete the job in a block of its own."""
    with context.complete(result="own"):
        pass


def test_a_released_step_with_a_limit_waits_for_that_and_one_with_a_time_for_that() -> None:
    start, with_limit, with_delay, with_time = (
        add.s(1),
        limited.s(),
        add.using(run_after=HOUR).s(1),
        add.using(run_after=row_time() + HOUR).s(1),
    )
    chain(start, group(with_limit, with_delay, with_time)).enqueue()
    assert states() == ["ready", "blocked", "blocked", "scheduled"]
    assert consumer.complete(claim_one()) == Verdict.ACCEPTED
    assert states() == ["done", "blocked", "scheduled", "scheduled"]
    assert not Job.objects.filter(awaits_prerequisites__isnull=False).exists()
    delayed = Job.objects.order_by("pk")[2]
    finished = Job.objects.order_by("pk")[0].finished_at
    assert (
        timedelta(0) <= delayed.run_after - finished - HOUR < timedelta(minutes=1)
    )  # from the end, not the enqueue
    run_worker()
    assert states() == ["done", "done", "scheduled", "scheduled"]


def row_time() -> Any:
    with connection.cursor() as cursor:
        cursor.execute("SELECT statement_timestamp()")
        return cursor.fetchone()[0]


def test_a_step_whose_time_comes_before_what_it_needs_waits_on() -> None:
    chain(add.s(1), add.using(run_after=row_time() + HOUR).s(2)).enqueue()
    Job.objects.filter(state="scheduled").update(run_after=row_time())
    assert promote.promote() == 1
    assert states() == ["ready", "blocked"]
    run_worker()
    assert states() == ["done", "done"]


def test_a_live_job_with_the_same_unique_key_stands_for_a_step() -> None:
    """What follows waits for it; it waits for nobody new."""
    there = unique.enqueue("k")
    first, second, third, fourth = chain(add.s(1), unique.s("k", 7), collect.s(), unique.s("k", 8)).enqueue()
    assert (second.id, fourth.id) == (there.id, there.id)
    assert second.existing
    assert not first.existing
    assert Prerequisite.objects.count() == 1
    run_worker()
    third.refresh()
    assert third.return_value == ["k0"]


def test_a_step_that_stands_in_may_have_ended_before_the_flow_is_committed() -> None:
    there = unique.enqueue("k")
    with transaction.atomic():
        _, last = chain(unique.s("k"), collect.s()).enqueue()
        assert last.id
        with session() as other:  # a worker that has read the row before the flow marked it
            other.execute("SELECT 1")
    lease = claim_one()
    assert lease.job_id == int(there.id)
    assert consumer.complete(lease._replace(has_dependents=None)) == Verdict.ACCEPTED
    assert states() == ["done", "blocked"]
    assert sweep() == 1
    assert states() == ["done", "ready"]


def test_an_expired_holder_of_a_key_is_no_step() -> None:
    late = unique.using(expires=HOUR).enqueue("k")
    Job.objects.filter(pk=int(late.id)).update(expires_at="2020-01-01T00:00Z")
    _, second = chain(unique.s("k", 1), collect.s()).enqueue()
    assert sorted(states()) == ["blocked", "cancelled", "ready"]
    run_worker()
    second.refresh()
    assert second.return_value == ["k1"]


def test_a_plain_duplicate_that_replaces_a_step_leaves_it_where_it_is_in_the_flow() -> None:
    _, second, third = chain(add.s(1), unique.s("k", 1), collect.s()).enqueue()
    replaced = unique.using(on_duplicate="replace").enqueue("k", 2)
    assert replaced.id == second.id
    assert states() == ["ready", "blocked", "blocked"]
    run_worker()
    third.refresh()
    assert third.return_value == ["k2"]


def test_the_sweep_finds_what_a_crash_has_left() -> None:
    """Of whoever had ended the prerequisites, right after its commit."""
    group(add.s(1), add.s(2)).then(add.s(3)).then(add.s(4)).enqueue()
    chain(fail.s(), add.s(1), add.s(2)).enqueue()
    assert sweep() == 0
    Job.objects.filter(state="ready", task=fail.module_path).update(state="failed")
    Job.objects.filter(state="ready").update(state="done", result=1)
    assert sweep() == 2
    assert states() == ["done", "done", "ready", "blocked", "failed", "cancelled", "cancelled"]
    assert sweep() == 0


def test_a_step_that_the_database_refuses_to_release_holds_up_no_other(
    caplog: pytest.LogCaptureFixture,
) -> None:
    first = [chain(add.s(1), add.s(number)).enqueue()[1] for number in range(3)]
    with connection.cursor() as cursor:
        cursor.execute(
            "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'not this one'; END $$;"
            f"CREATE TRIGGER refuse BEFORE UPDATE ON django_pgqueue_job FOR EACH ROW WHEN (OLD.id = {first[1].id}"
            " AND OLD.awaits_prerequisites AND NEW.awaits_prerequisites IS NULL) EXECUTE FUNCTION refuse()"
        )
    try:
        run_worker()
        sweep()
        run_worker()
        assert states() == ["done", "done", "done", "blocked", "done", "done"]
    finally:
        with connection.cursor() as cursor:
            cursor.execute("DROP FUNCTION refuse CASCADE")
    assert f"Job {first[1].id} could not be updated after its prerequisites finished" in caplog.text
    assert sweep() == 1
    run_worker()
    assert states() == ["done"] * 6


def test_an_open_block_of_one_member_holds_up_no_sibling() -> None:
    results = group(add.s(1), add.s(2), add.s(3)).then(collect.s()).enqueue()
    first = claim_one()
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [first.job_id])
        run_worker()
        assert states() == ["running", "done", "done", "blocked"]
    assert consumer.complete(first, 1) == Verdict.ACCEPTED
    run_worker()
    assert results.last.return_value == [1, 2, 3]


def test_prune_spares_what_a_live_job_still_needs_and_deletes_it_with_the_rest() -> None:
    results = chain(add.s(1), add.s(2)).enqueue()
    new_job(state="done", finished_at=row_time())
    assert consumer.complete(claim_one(), 1) == Verdict.ACCEPTED
    prune()
    assert sorted(Job.objects.values_list("pk", flat=True)) == sorted(results.ids)
    run_worker()
    assert results.last.return_value == 3
    prune()
    assert not Job.objects.exists()
    assert not Prerequisite.objects.exists()


def test_prune_spares_the_results_that_a_retry_would_need_and_nothing_of_what_is_only_cancelled() -> None:
    group(add.s(1), fail.s()).then(collect.s()).then(collect.s()).enqueue()
    run_worker()
    assert states() == ["done", "failed", "cancelled", "cancelled"]
    prune(keep_failed=timedelta(days=36500))
    assert states() == ["done", "failed"]
    lost = chain(add.s(1), fail.s(), collect.s()).enqueue()
    run_worker()
    prune(keep_failed=timedelta(days=36500))
    assert [Job.objects.filter(pk=pk).exists() for pk in lost.ids] == [True, True, False]
    prune()
    prune()
    assert not Job.objects.exists()


def prune(keep_failed: timedelta = timedelta(days=1)) -> None:
    Job.objects.filter(finished_at__isnull=False).update(
        finished_at="2020-01-01T00:00Z", enqueued_at="2020-01-01T00:00Z"
    )
    keep = {"done": timedelta(days=1), "failed": keep_failed, "cancelled": timedelta(days=1)}
    rules = [RetentionRule("", "*", state, age) for state, age in keep.items()]
    maintenance_prune.JobPruner(using="default", rules=rules).run_once()


def test_results_that_are_gone_are_an_error_and_not_a_none() -> None:
    first, last = chain(add.s(1), collect.s()).enqueue()
    run_worker()
    operations.delete(first)
    operations.retry(last)
    assert row(int(last.id)).state == "blocked"  # it needs that one done, and never will have it
    Job.objects.filter(pk=int(last.id)).update(state="ready", awaits_prerequisites=None, max_attempts=1)
    run_worker()
    last.refresh()
    assert f"job {first.id}, because it was deleted" in last.errors[-1].traceback


def test_of_many_children_so_many_are_released_in_one_look_and_the_others_in_the_next() -> None:
    chain(add.s(1), group(add.s(n) for n in range(12))).enqueue()
    lease = claim_one()
    with transaction.atomic():
        finish.save_outcomes([outcomes.AttemptOutcome.done(lease)], using="default")
        look = unblock_dependents([lease.job_id], limit=5, using="default")
        assert (len(look.ready), len(look.recheck_ids)) == (5, 7)
    look = unblock_dependents(children=look.recheck_ids, limit=5, using="default")
    assert (len(look.ready), len(look.recheck_ids)) == (5, 2)
    assert resolve_dependents([lease.job_id], using="default") == []
    assert states() == ["done"] + ["ready"] * 12


def test_nothing_waits_for_a_job_of_a_plain_task(django_assert_num_queries: Callable[..., Any]) -> None:
    add.enqueue(1)
    lease = claim_one()
    assert lease.has_dependents is None
    with django_assert_num_queries(3), transaction.atomic():
        finish.save_outcomes([outcomes.AttemptOutcome.done(lease)], using="default")
    assert states() == [State.DONE]
