"""The guide to long-running jobs has the documented results."""

from datetime import timedelta
from unittest.mock import AsyncMock, Mock

from django_pgqueue import send_answer, task
from django_pgqueue.testing import run_jobs

DAY = timedelta(days=1)


def test_long_running_jobs_page_examples_work(open_page) -> None:
    replies = [{"is_final": False, "text": "First"}, ConnectionError, {"is_final": True, "text": "Last"}]
    model, email, payout = AsyncMock(side_effect=replies), Mock(return_value=None), Mock(return_value="p1")
    with open_page(
        "docs/topics/long-running-jobs.md", call_model=model, email_approver=email, start_payout=payout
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


@task(takes_context=True)
def expire(context, key):
    decision = context.receive_answer(key, timeout=DAY, default=None)
    return decision or send_answer(key, "expired")


def test_job_that_answers_itself_tells_a_late_sender(db) -> None:
    expire.enqueue("a")
    run_jobs(until_idle=True, at=2 * DAY, raise_errors=True)
    assert send_answer("a", "approved") == "expired"
