"""Tests that retrying, cancelling or deleting several steps together lets none of them run too early."""

from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import pytest
from django.core.management import call_command
from django.db.models import ProtectedError
from django.db.models.signals import pre_delete
from django.test import Client
from django.utils import timezone

from django_pgqueue import JobContext, chain, group, operations, task
from django_pgqueue.models import Job
from django_pgqueue.operations.selection import order_for_removal, read_queryset
from django_pgqueue.policies.workflows import DependentUnblockResult
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db(transaction=True)

HOUR = timedelta(hours=1)
Operate = Callable[[str, Sequence[int]], None]


@task(takes_context=True, max_attempts=1)
def fail_once(context: JobContext) -> list[Any]:
    """Fail at first, and return the prerequisites' results after an operator's retry."""
    if context.generation == 1:
        raise ConnectionError
    return context.results


@task
def succeed() -> None: ...


def get_states() -> list[str]:
    return list(Job.objects.order_by("pk").values_list("state", flat=True))


@pytest.fixture(params=[1, 2, 1000])
def batch_size(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_pgqueue.operations.transitions.BATCH_SIZE", request.param)
    monkeypatch.setattr("django_pgqueue.operations.jobs.DELETE_BATCH_SIZE", request.param)


@pytest.fixture(params=["python", "admin", "command"])
def operate(request: pytest.FixtureRequest, admin_client: Client) -> Operate:
    """Return a function that applies the named operation to jobs, through each interface in turn."""

    def apply(name: str, ids: Sequence[int]) -> None:
        if request.param == "python":
            getattr(operations, name)(ids)
        elif request.param == "command":
            call_command("pgqueue", "jobs", name, *ids)
        else:
            action = "delete_selected" if name == "delete" else f"{name}_jobs"
            data = {"action": action, "_selected_action": list(ids), "post": "yes"}
            assert admin_client.post("/admin/django_pgqueue/job/", data).status_code == 302

    return apply


@pytest.fixture
def unblocked_ids(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record the steps that become ready, however briefly."""
    ids: list[int] = []

    def record(result: DependentUnblockResult, using: str) -> None:
        ids.extend(job_id for _queue, (_priority, job_id) in result.ready)

    monkeypatch.setattr(DependentUnblockResult, "notify_workers", record)
    return ids


def test_summary_that_is_retried_with_its_group_waits_for_the_results(operate: Operate) -> None:
    results = group(fail_once.s(), fail_once.s()).then(fail_once.s(), run_anyway=True).enqueue()
    run_worker()
    operate("retry", results.ids)
    assert get_states() == ["ready", "ready", "blocked"]
    run_worker()
    assert results.last.return_value == [[], []]


def test_retried_step_waits_for_a_restored_prerequisite(batch_size: None) -> None:
    results = chain(fail_once.s(), succeed.s()).then(fail_once.s(), run_anyway=True).enqueue()
    run_worker()
    assert get_states() == ["failed", "cancelled", "failed"]
    assert operations.retry([results[0], results[2]]).outcomes == {"ready": 1, "blocked": 1}
    assert get_states() == ["ready", "blocked", "blocked"]


def test_repeated_join_waits_for_its_prerequisites_and_then_for_its_delay(batch_size: None) -> None:
    results = group(succeed.s(), succeed.s()).then(succeed.using(run_after=HOUR).s()).enqueue()
    Job.objects.update(state="done", awaits_prerequisites=None)
    operations.retry(results, include_done=True)
    assert get_states() == ["ready", "ready", "blocked"]
    started_at = timezone.now()
    run_worker()
    assert get_states() == ["done", "done", "scheduled"]
    assert Job.objects.get(state="scheduled").run_after >= started_at + HOUR


def test_last_steps_that_are_retried_without_their_prerequisites_run_now() -> None:
    workflow = chain(succeed.s()).then(succeed.using(run_after=HOUR).s(), run_anyway=True)
    last_ids = [workflow.enqueue().ids[-1] for _ in range(2)]
    Job.objects.update(state="failed", awaits_prerequisites=None)
    operations.retry(last_ids)
    assert get_states() == ["failed", "ready"] * 2


@pytest.mark.parametrize(("name", "states"), [("cancel", ["cancelled"] * 5), ("delete", [])])
def test_removal_unblocks_only_the_step_that_was_not_selected(
    batch_size: None, operate: Operate, unblocked_ids: list[int], name: str, states: list[str]
) -> None:
    workflow = group(succeed.s(), succeed.s())
    for _ in range(4):
        workflow = workflow.then(succeed.s(), run_anyway=True)
    *selected_ids, last_id = workflow.enqueue().ids
    operate(name, selected_ids)
    assert unblocked_ids == [last_id]
    assert get_states() == [*states, "ready"]


def test_deleting_one_by_one_beside_a_protected_job_unblocks_no_step(unblocked_ids: list[int]) -> None:
    def protect(instance: Job, **kwargs: Any) -> None:
        if instance.pk == protected_id:
            raise ProtectedError("The job is referenced.", set())

    protected_id = int(succeed.enqueue().id)
    chain(succeed.s()).then(succeed.s(), run_anyway=True).enqueue()
    pre_delete.connect(protect, sender=Job)
    try:
        assert operations.delete(Job.objects.all()).changed == 2
    finally:
        pre_delete.disconnect(protect, sender=Job)
    assert unblocked_ids == []


def test_only_waiting_run_anyway_steps_are_removed_out_of_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_pgqueue.operations.selection.FETCH_SIZE", 4)
    workflow = chain(succeed.s(), succeed.s()).then(succeed.s(), run_anyway=True)
    ids = [job_id for _ in range(3) for job_id in workflow.enqueue().ids]
    operations.cancel(ids[0])  # The first workflow's last step no longer waits.
    operations.reschedule(ids[5], HOUR)  # This step still does.
    ordered = order_for_removal(iter(read_queryset(Job.objects.all(), "default")), 8, "default")
    assert [ids.index(job.id) for job in ordered] == [8, 5, 0, 1, 2, 3, 4, 6, 7]


def test_selection_that_fits_in_one_batch_is_ordered_without_a_query(django_assert_num_queries: Any) -> None:
    chain(succeed.s()).then(succeed.s(), run_anyway=True).enqueue()
    selection = read_queryset(Job.objects.all(), "default")
    with django_assert_num_queries(0):
        assert list(order_for_removal(selection, 2, "default")) == list(selection)
