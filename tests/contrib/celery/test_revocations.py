"""Tests for how revocations are stored and looked up. `test_control.py` revokes tasks on real workers."""

import secrets
import time

import pytest

from django_pgqueue.contrib.celery.revocations import is_revoked, record_revocations
from django_pgqueue.models import Job

pytestmark = pytest.mark.django_db


def is_message_revoked(*keys: str, hours_later: float = 0) -> bool:
    return is_revoked(1, round((time.time() + hours_later * 3600) * 1_000_000), keys, using="default")


def test_revocation_creates_no_job():
    record_revocations(["a", "batch=7"], using="default")
    assert is_message_revoked("a") and not Job.objects.exists()


def test_check_of_an_unrevoked_job_reads_only_the_revocations(django_assert_num_queries):
    with django_assert_num_queries(1) as queries:
        assert not is_message_revoked("a", "batch=7")
    assert queries[0]["sql"].count("django_pgqueue_") == 1


def test_revocation_applies_to_messages_sent_earlier_or_within_three_hours():
    record_revocations(["a"], using="default")
    assert [is_message_revoked("a", hours_later=hours) for hours in (-100, 2.9, 3.1)] == [True, True, False]


@pytest.mark.parametrize("value", [secrets.token_hex(5000), "\0", "\udcff"], ids=["long", "NUL", "surrogate"])
def test_unusual_stamp_is_matched_exactly(value):
    record_revocations([f"batch={value}1"], using="default")
    assert is_message_revoked("a", f"batch={value}1")
    assert not is_message_revoked("a", f"batch={value}2")
