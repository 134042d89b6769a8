"""The guide to long-running jobs has the documented results."""

from datetime import timedelta
from unittest.mock import AsyncMock, Mock

from django_pgqueue import chain, operations, send_answer, task
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs

DAY = timedelta(days=1)


def test_long_running_jobs_page_examples_work(open_page) -> None:
    replies = [{"is_final": False, "text": "First"}, ConnectionError, {"is_final": True, "text": "Last"}]
    model, email, payout = AsyncMock(side_effect=replies), Mock(return_value=None), Mock(return_value="p1")
    credit, invoice = Mock(return_value=None), Mock(side_effect=["first", "second"])
    services = {"call_model": model, "email_approver": email, "start_payout": payout}
    with open_page(
        "docs/topics/long-running-jobs.md", grant_credit=credit, send_invoice=invoice, **services
    ) as page:
        examples = page.run()
        assert (email.call_count, payout.call_count) == (2, 1)
        assert not examples.decide(7, "rejected")

        research, unanswered = examples.research.enqueue("Why?"), examples.refund.enqueue(8)
        run_jobs(until_idle=True, at=4 * DAY)
        research.refresh()
        unanswered.refresh()
        assert (research.return_value, model.call_count) == ("Last", 3)
        assert [error.exception_class.__name__ for error in unanswered.errors] == ["AnswerTimeout"]

        payout.return_value = "p2"
        send_answer("payout-p2", "paid")
        assert examples.decide(8, "approved") and operations.retry(unanswered)
        run_jobs(until_idle=True)
        unanswered.refresh()
        assert (unanswered.return_value, email.call_count) == ("paid", 4)

        job = Job.objects.get(pk=examples.start_trial.enqueue(1).id)
        run_jobs(until_idle=True, at=29 * DAY)
        assert (credit.call_count, invoice.call_count) == (1, 0)
        run_jobs(until_idle=True, at=31 * DAY)
        job.effects.filter(key="bill").delete()
        assert operations.retry(job, include_done=True)
        run_jobs(until_idle=True)
        assert (credit.call_count, invoice.call_count) == (1, 2)


@task(takes_context=True)
def expire(context, key):
    decision = context.receive_answer(key, timeout=DAY, default=None)
    return decision or send_answer(key, "expired")


def test_job_that_answers_itself_tells_a_late_sender(db) -> None:
    expire.enqueue("a")
    run_jobs(until_idle=True, at=2 * DAY, raise_errors=True)
    assert send_answer("a", "approved") == "expired"


@task
def clean_up():
    return "cleaned up"


def test_cancelled_waiting_job_is_cleaned_up_by_its_workflow(db) -> None:
    (waiting,) = chain(expire.s("a")).enqueue(on_failure=clean_up.s())
    run_jobs(until_idle=True)
    assert operations.cancel(waiting)
    assert run_jobs(until_idle=True).done[-1].value == "cleaned up"
