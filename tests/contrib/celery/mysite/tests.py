"""The project's own tests, which run Celery's jobs without a worker."""

from datetime import timedelta

import freezegun
import time_machine
from celery import chord
from django.test import TestCase
from django.utils import timezone

from django_pgqueue.testing import run_jobs

from . import tasks
from .models import Row


class CeleryJobTests(TestCase):
    def test_task_runs_only_when_asked(self):
        result = tasks.add.delay(1, 2)
        self.assertEqual(result.state, "PENDING")
        self.assertEqual(len(run_jobs(raise_errors=True).done), 1)
        self.assertEqual(result.get(timeout=1), 3)

    def test_workflow(self):
        result = chord([tasks.add.s(1, 2) | tasks.add.s(3), tasks.add.s(4, 5)])(tasks.total.s())
        run_jobs(until_idle=True, raise_errors=True)
        self.assertEqual(result.result, 15)

    def test_failure(self):
        result = tasks.fail.delay()
        self.assertEqual(len(run_jobs().failed), 1)
        self.assertIsInstance(result.result, LookupError)

    def test_failure_can_be_raised(self):
        tasks.fail.delay()
        with self.assertRaisesMessage(LookupError, "no such order"):
            run_jobs(raise_errors=True)

    def test_error_after_completion_can_be_raised(self):
        tasks.write_in_block.delay("a", "fail on commit")
        with self.assertRaises(ZeroDivisionError):
            run_jobs(raise_errors=True)
        self.assertEqual(Row.objects.count(), 1)

    def test_retry_is_reported_with_its_error(self):
        tasks.retry_automatically.delay()
        first, second = run_jobs(until_idle=True)
        self.assertEqual((first.outcome, second.outcome, second.number), ("retried", "done", 2))
        self.assertIsInstance(first.error, KeyError)

    def test_retry_rolls_back_fenced_writes(self):
        tasks.write_transactional.delay("a", "retry")
        tasks.write_in_block.delay("b", "retry")
        run_jobs(until_idle=True, raise_errors=True)
        self.assertEqual(sorted(Row.objects.values_list("key", flat=True)), ["a", "b"])

    def test_countdown_and_queue(self):
        result = tasks.add.apply_async((1, 2), countdown=60, queue="reports")
        run_jobs()
        self.assertEqual(result.state, "PENDING")
        run_jobs(at=timedelta(minutes=2), queue="reports")
        self.assertEqual(result.state, "SUCCESS")

    def test_countdown_and_eta_follow_a_mocked_clock(self):
        day = timedelta(days=1)
        for mock_clock in (freezegun.freeze_time, time_machine.travel):
            for start in (timezone.now() - 900 * day, timezone.now() + 900 * day):
                with self.subTest(mock_clock=mock_clock.__name__, year=start.year):
                    with mock_clock(start):
                        tasks.add.delay(1, 2)
                        tasks.add.apply_async((1, 2), countdown=day.total_seconds())
                        tasks.add.apply_async((1, 2), eta=start + day)
                        self.assertEqual(len(run_jobs().done), 1)
                    with mock_clock(start + 2 * day):
                        self.assertEqual(len(run_jobs().done), 2)

    def test_later_step_is_revoked_under_a_mocked_clock(self):
        with freezegun.freeze_time("2001-02-03"):
            result = (tasks.add.s(1, 2) | tasks.add.s(3)).delay()
            result.revoke()
            run_jobs(until_idle=True)
        self.assertEqual(result.state, "REVOKED")

    def test_revoke(self):
        result = tasks.add.delay(1, 2)
        result.revoke()
        run_jobs(until_idle=True, raise_errors=True)
        self.assertEqual(result.state, "REVOKED")

    def test_task_can_still_be_called_after_a_job(self):
        tasks.describe_request.delay()
        run_jobs(raise_errors=True)
        self.assertTrue(tasks.describe_request()["called_directly"])
        self.assertTrue(tasks.describe_request.apply().get()["is_eager"])
