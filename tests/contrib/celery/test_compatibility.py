"""Tests for behavior that Celery's own integration tests rely on. `.ci/nightly celery` runs those."""

from types import SimpleNamespace
from unittest.mock import PropertyMock

import pytest
from celery import Celery
from django.db import connections, transaction
from django.db.backends.signals import connection_created

from django_pgqueue.contrib.celery import internals, lifecycle
from django_pgqueue.contrib.celery.attempt import CeleryAttempt
from django_pgqueue.contrib.celery.conf import get_backend
from django_pgqueue.contrib.celery.control import COMMANDS
from django_pgqueue.models import Job
from tests.support.leases import build_job_context
from tests.worker.batches import succeed


@pytest.mark.django_db(transaction=True)
def test_members_of_an_unfenced_chord_body_commit_once_on_one_extra_connection(lease):
    attempt = CeleryAttempt(build_job_context(lease), SimpleNamespace(backend=object()))
    opened = []

    def record_connection(connection, **kwargs):
        opened.append(connection)

    with transaction.atomic():
        job_connection = connections["default"]
        connection_created.connect(record_connection)
        with attempt.protect_chord_body():
            for celery_id in "abca":
                task = succeed.using(headers={"external_id": celery_id, "parent_job": 1})
                assert attempt.intercept(get_backend().build_request(task, [], {}))
                # Error callbacks may run between the messages.
                assert connections["default"] is job_connection
        connection_created.disconnect(record_connection)
        transaction.set_rollback(True)
    members = Job.objects.exclude(pk=lease.job_id)
    assert sorted(job.headers["external_id"] for job in members) == ["a", "b", "c"]
    assert [wrapper.connection for wrapper in opened] == [None]


@pytest.mark.django_db
def test_revoking_by_stamps_replies_as_celery_does():
    reply = COMMANDS["revoke_by_stamped_headers"](headers={"batch": ["7"]})
    assert reply(None, "default") == {"ok": "headers {'batch': ['7']} flagged as revoked, but not terminated"}


def test_result_backend_is_loaded_before_the_first_time_limit_starts(monkeypatch):
    get_result_backend = PropertyMock()
    app = Celery(set_as_current=False, fixups=[])
    monkeypatch.setattr(Celery, "backend", get_result_backend)
    monkeypatch.setattr(lifecycle, "_set_up_process", lambda worker: lifecycle.Node(app, worker))
    monkeypatch.setattr(internals, "prepare_job_process", lambda app: None)
    lifecycle._on_process_started("worker")
    get_result_backend.assert_called_once()
