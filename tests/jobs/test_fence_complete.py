"""`with context.complete()`: the job ends in the commit of its block, or neither happens."""

from contextlib import nullcontext, suppress
from functools import partial

import pytest
from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.db import DatabaseError, OperationalError, connection, transaction

from django_pgqueue import LeaseLost, consumer, task
from django_pgqueue.conf import Options
from django_pgqueue.constants import Verdict
from django_pgqueue.exceptions import InvalidPayload
from django_pgqueue.jobs import fence
from django_pgqueue.jobs import finish as jobs_finish
from django_pgqueue.models import Failure, Job, Rejection
from django_pgqueue.worker.executor import JobExecutor
from testproject.shop.models import Order
from tests.support.holding import bad_line, context_of, holding_of
from tests.support.tools import at_once, backend_pid, claim_one, new_job, reclaimed, row, session

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@pytest.fixture
def context():
    new_job()
    return context_of(claim_one("A"))


def write(number="1"):
    Order.objects.create(number=number, customer="c", email="c@example.com", amount=1)


def numbers():
    return set(Order.objects.values_list("number", flat=True))


def seen_by_others(job_id):
    with session() as second:
        state = second.execute("SELECT state FROM django_pgqueue_job WHERE id = %s", [job_id]).fetchone()[0]
        return state, second.execute("SELECT count(*) FROM shop_order").fetchone()[0]


def test_the_end_of_the_job_and_the_blocks_writes_become_visible_together(context):
    with context.complete():
        write()
        assert seen_by_others(context.job_id) == ("running", 0)
    assert seen_by_others(context.job_id) == ("done", 1)


def test_the_result_is_given_at_the_start_or_set_inside_the_block(context):
    with context.complete(result={"from": "the start"}) as completion:
        assert completion.result == {"from": "the start"}
        completion.result = {"from": ["the", "block"]}
    assert row(context.job_id).result == {"from": ["the", "block"]}


def test_without_a_result_there_is_none(context):
    with context.complete():
        pass
    job = row(context.job_id)
    assert (job.state, job.result, job.lease_until) == ("done", None, None)
    assert job.finished_at is not None


@pytest.mark.parametrize("result", [object(), float("nan"), {"k\x00": 1}, {(1,): 2}])
def test_a_result_that_cannot_be_stored_rolls_the_block_back(result, context):
    with pytest.raises(InvalidPayload), context.complete(result):
        write()
    assert numbers() == set()
    assert row(context.job_id).state == "running"
    assert not Rejection.objects.exists()


def test_a_second_completion_is_no_rejection_but_its_block_is_not_entered(context):
    with context.complete(1):
        write()
    with pytest.raises(LeaseLost) as caught, context.complete(2):
        write("2")
    assert caught.value.verdict == Verdict.ALREADY_ACCEPTED
    assert (row(context.job_id).result, numbers()) == (1, {"1"})
    assert not Rejection.objects.exists()


def test_a_completion_inside_a_completion_is_a_mistake_that_is_named(context):
    with pytest.raises(RuntimeError, match="already completes the job"), context.complete(1):
        write()
        with context.complete(2):
            pass
    assert numbers() == set()
    assert row(context.job_id).state == "running"
    with context.complete(3):
        pass
    assert row(context.job_id).result == 3


# Inside a transaction of the task's own


class Stopped(Exception):
    """Raised by a task on purpose."""


AROUND = {"atomic()": lambda context: transaction.atomic(), "fence()": lambda context: context.fence()}


@pytest.mark.parametrize("kind", ["sync", "async"])
@pytest.mark.parametrize("around", AROUND)
def test_a_completion_inside_a_transaction_that_may_still_roll_back_is_refused_at_its_start(
    around, kind, context
):
    def complete():
        with context.complete():
            pytest.fail("the block was entered")

    async def acomplete():
        async with context.complete():
            pytest.fail("the block was entered")

    with (
        pytest.raises(RuntimeError, match=r"complete\(\) inside a transaction.*the outermost block"),
        AROUND[around](context),
    ):
        complete() if kind == "sync" else async_to_sync(acomplete)()
    assert seen_by_others(context.job_id) == ("running", 0)
    with context.complete(1):  # nothing is spoilt by it
        write()
    assert seen_by_others(context.job_id) == ("done", 1)


def test_a_completion_in_a_callback_of_the_tasks_own_commit_is_in_no_transaction(context):
    with transaction.atomic():
        transaction.on_commit(partial(finish, context, "late"))
    assert row(context.job_id).result == "late"


@pytest.mark.django_db(transaction=False)
def test_the_transaction_of_a_test_case_is_none_that_a_completion_minds(context):
    with context.complete(1):
        write()
    assert (row(context.job_id).state, numbers()) == ("done", {"1"})


def swallow_an_error():
    with suppress(DatabaseError), transaction.atomic(savepoint=False):
        Order.objects.create(number="1" * 1000)


@pytest.mark.parametrize("spoil", [partial(transaction.set_rollback, True), swallow_an_error])
def test_a_block_that_is_to_be_rolled_back_does_not_complete_its_job(spoil, context):
    with (
        pytest.raises(transaction.TransactionManagementError, match="Cannot complete the job.*set_rollback"),
        context.complete(1),
    ):
        write()
        spoil()
    assert context.claimed_job.run.completed is False
    assert seen_by_others(context.job_id) == ("running", 0)


@pytest.mark.parametrize("word", ["ROLLBACK", "COMMIT"])
def test_a_block_whose_transaction_was_ended_in_sql_does_not_complete_its_job(word, context):
    with (
        pytest.raises(transaction.TransactionManagementError, match="transaction is over"),
        context.complete(1),
    ):
        write()
        connection.cursor().execute(word)
    assert context.claimed_job.run.completed is False
    assert row(context.job_id).state == "running"


# In a worker


@task(takes_context=True)
def complete_then_raise(context, error):
    with context.complete("by itself"):
        write(str(context.job_id))
    raise {"value": ValueError, "exit": SystemExit, "interrupt": KeyboardInterrupt}[error]("after the end")


@task(takes_context=True)
def complete_with_a_callback_that_raises(context):
    with context.complete("by itself"):
        write(str(context.job_id))
        transaction.on_commit(lambda: 1 / 0)


@task(takes_context=True, max_attempts=1)
def complete_and_roll_back(context, how):
    """Return as if all was well, without the writes."""
    if how == "set_rollback() inside":
        with context.complete("never"):
            write()
            transaction.set_rollback(True)
    elif how == "set_rollback() around":
        with transaction.atomic():
            with context.complete("never"):
                write()
            transaction.set_rollback(True)
    elif how == "an error around":
        with suppress(Stopped), transaction.atomic():
            with context.complete("never"):
                write()
            raise Stopped
    elif how == "autocommit off":
        transaction.set_autocommit(False)
        with context.complete("never"):
            write()


@task(transactional=True, max_attempts=1)
def write_and_roll_back():
    write()
    transaction.set_rollback(True)


LEFT_OPEN = []


def enter_and_leave_open():
    def in_a_transaction():
        with transaction.atomic():
            yield

    LEFT_OPEN.append(in_a_transaction())
    next(LEFT_OPEN[-1])


@task(takes_context=True, max_attempts=1)
def write_and_leave_open(context, block):
    with getattr(context, block)():
        write()
        enter_and_leave_open()


@task(transactional=True, max_attempts=1)
def write_and_leave_open_in_its_own():
    write()
    enter_and_leave_open()


@task(takes_context=True)
def complete_then_return_another_result(context):
    with context.complete("by itself"):
        pass
    return object()


def ending_of(one, *args):
    """Run a task as a worker does, and send its ending as a worker does."""
    one.enqueue(*args)
    holding = holding_of(claim_one("A"))
    ending = JobExecutor(Options(), on_options=lambda _: None).run(holding)
    if ending is not None:
        with transaction.atomic():
            accepted = jobs_finish.save_outcomes([ending], using="default")
        (reply,) = jobs_finish.resolve_write_results([ending], accepted, using="default")
        return row(holding.lease.job_id), reply.verdict
    return row(holding.lease.job_id), None


@pytest.mark.parametrize("error", ["value", "exit", "interrupt"])
def test_an_exception_after_the_completion_does_not_fail_the_job(error):
    job, verdict = ending_of(complete_then_raise, error)
    assert (job.state, job.result, verdict) == ("done", "by itself", Verdict.ACCEPTED)
    assert (numbers(), Failure.objects.count(), Rejection.objects.count()) == ({str(job.pk)}, 0, 0)


def test_what_it_raises_then_is_logged_with_its_message_and_traceback(caplog):
    job, _ = ending_of(complete_then_raise, "value")
    (record,) = [record for record in caplog.records if record.name == "django_pgqueue"]
    assert record.getMessage().endswith("committed its completion and then raised ValueError: after the end")
    assert (record.levelname, record.job_id, record.exc_info[0]) == ("WARNING", job.pk, ValueError)


def test_a_callback_of_the_commit_that_raises_does_not_fail_the_job():
    job, verdict = ending_of(complete_with_a_callback_that_raises)
    assert (job.state, job.result, verdict) == ("done", "by itself", Verdict.ACCEPTED)
    assert (numbers(), Failure.objects.count(), Rejection.objects.count()) == ({str(job.pk)}, 0, 0)


@pytest.mark.parametrize(
    ("one", "args"),
    [
        (complete_and_roll_back, ["set_rollback() inside"]),
        (complete_and_roll_back, ["set_rollback() around"]),
        (complete_and_roll_back, ["an error around"]),
        (complete_and_roll_back, ["autocommit off"]),
        (write_and_roll_back, []),
    ],
    ids=lambda given: given[0] if isinstance(given, list) and given else None,
)
def test_a_job_whose_writes_are_not_committed_is_not_done_although_its_body_returns(one, args):
    job_id = int(one.enqueue(*args).id)
    call_command("runworker", "--batch", verbosity=0)
    assert (row(job_id).state, row(job_id).result, numbers()) == ("failed", None, set())
    assert Failure.objects.get().kind == "error"


@pytest.mark.parametrize(
    ("one", "args"),
    [
        (write_and_leave_open, ["complete"]),
        (write_and_leave_open, ["fence"]),
        (write_and_leave_open_in_its_own, []),
    ],
)
def test_a_block_in_which_another_transaction_is_left_open_fails_and_says_so(one, args):
    """Django takes the end of the outer one for that of the inner one, and would commit nothing."""
    job_id = int(one.enqueue(*args).id)
    call_command("runworker", "--batch", verbosity=0)
    LEFT_OPEN.clear()
    assert (row(job_id).state, numbers()) == ("failed", set())
    assert "is still open" in Failure.objects.get().message


def test_what_a_task_returns_after_its_completion_is_not_kept():
    job, verdict = ending_of(complete_then_return_another_result)
    assert (job.state, job.result, verdict) == ("done", "by itself", Verdict.ACCEPTED)


# Uncertain commits


def test_a_completion_whose_reply_was_lost_is_settled_by_reading_the_row(context):
    """The block's writes are there once, the job is done, and the task goes on as if nothing had happened."""
    with bad_line(at="reply") as trap:
        with context.complete("once"):
            write()
        assert trap.caught.is_set()
        assert context.claimed_job.run.completed is True
    assert seen_by_others(context.job_id) == ("done", 1)
    assert row(context.job_id).result == "once"
    assert not Rejection.objects.exists()
    # What the worker then sends for it is answered, and changes nothing.
    assert consumer.complete(context.claimed_job.lease, "once") == Verdict.ALREADY_ACCEPTED


def test_a_completion_that_never_reached_the_server_has_not_happened(context):
    with bad_line(at="request") as trap:
        with pytest.raises(OperationalError), context.complete("never"):
            write()
        assert trap.caught.is_set()
    assert context.claimed_job.run.completed is False
    assert seen_by_others(context.job_id) == ("running", 0)
    assert not Rejection.objects.exists()
    with context.complete("at last"):  # the same generation, sent again
        write()
    assert seen_by_others(context.job_id) == ("done", 1)


@pytest.mark.parametrize("given_up", [False, True])
def test_after_the_lost_reply_a_server_that_is_away_is_asked_until_it_answers_or_the_job_is_given_up(
    given_up, context, monkeypatch
):
    asked = []

    def away(*args, **kwargs):
        asked.append(args)
        if len(asked) == 3:
            monkeypatch.undo()
            context.claimed_job.outcome_flags.decided = given_up
        raise OperationalError("the server is away")

    monkeypatch.setattr(fence, "RECONNECT_INTERVAL_SECONDS", 0.01)
    with bad_line(at="reply"):
        monkeypatch.setattr(fence, "classify_failed_writes", away)
        with pytest.raises(OperationalError) if given_up else nullcontext(), context.complete("once"):
            write()
    assert len(asked) == 3
    assert context.claimed_job.run.completed is not given_up
    assert consumer.complete(context.claimed_job.lease, "once") == Verdict.ALREADY_ACCEPTED
    assert seen_by_others(context.job_id) == ("done", 1)


def test_a_backend_that_ends_inside_the_block_leaves_nothing_and_the_job_running(context):
    with pytest.raises(OperationalError), context.complete():
        write()
        with session() as second:
            second.execute("SELECT pg_terminate_backend(%s, 10000)", [backend_pid()])
        write("2")
    assert seen_by_others(context.job_id) == ("running", 0)
    assert not Rejection.objects.exists()


def finish(context, name):
    """Complete with a write of its own; return whether that was accepted."""
    try:
        with context.complete(name):
            write(f"{context.job_id} {name}")
    except LeaseLost:
        return False
    return True


def test_two_generations_that_complete_at_once_have_one_winner_and_one_record():
    jobs = []
    for _ in range(20):
        jobs.append(new_job())
        old = claim_one("A")
        newer = reclaimed(old)
        both = [partial(finish, context_of(old), "old"), partial(finish, context_of(newer), "new")]
        assert at_once(*both) == [False, True]
        assert row(old.job_id).result == "new"
    assert numbers() == {f"{job_id} new" for job_id in jobs}
    assert Rejection.objects.count() == 20
    assert Job.objects.exclude(state="done").count() == 0
