"""What happens to a workflow when something goes wrong between a step's `complete()` block and its return."""

import pytest
from django.db import transaction

from django_pgqueue import chain, get_workflow, group, task
from tests.policies.test_growth import run  # noqa: F401

pytestmark = pytest.mark.django_db(transaction=True)

calls = []


def fail():
    raise ConnectionError


@task(takes_context=True)
def commit(context, *result, then=""):
    with context.complete(*result):
        if then == "fail":
            transaction.on_commit(fail)
    if then.startswith("cancel"):
        get_workflow(context.workflow_id).cancel()
    return read.s() if then.endswith("grow") else "late"


@task(takes_context=True)
def assign_none(context):
    with context.complete() as completion:
        completion.result = None
    return "late"


@task(transactional=True)
def transactional():
    transaction.on_commit(fail)


@task(takes_context=True, max_attempts=1)
def read(context):
    return context.results


@task
def undo():
    calls.append("undo")


@pytest.fixture(autouse=True)
def _clear_calls():
    calls.clear()


def test_argument_none_is_committed_but_an_assigned_none_is_not(run):  # noqa: F811
    results = group(commit.s(None), commit.s(None, then="fail"), assign_none.s()).then(read.s()).enqueue()
    run()
    assert results.last.return_value == [None, None, "late"]
    assert (commit.call(None), commit.call(), commit.call(5), assign_none.call()) == (None, "late", 5, "late")


def test_step_that_runs_anyway_reads_none_for_a_lost_result(run):  # noqa: F811
    results = group(commit.s(then="fail"), commit.s()).then(read.s(), run_anyway=True).enqueue()
    run()
    assert results.last.return_value == [None, "late"]


@pytest.mark.parametrize(
    ("then", "expected"), [("cancel and grow", ["undo"]), ("cancel", []), ("grow", []), ("fail", [])]
)
def test_workflow_is_undone_only_if_a_cancellation_has_dropped_steps(run, then, expected):  # noqa: F811
    chain(commit.s(then=then)).enqueue(on_failure=undo.s())
    run()
    assert calls == expected


@pytest.mark.parametrize("step", [commit.s(then="fail"), transactional.s()], ids=["block", "transactional"])
def test_error_after_the_commit_is_logged_as_an_error(run, step, caplog):  # noqa: F811
    chain(step).enqueue()
    run()
    assert [record.levelname for record in caplog.records if "already saved" in record.message] == ["ERROR"]
