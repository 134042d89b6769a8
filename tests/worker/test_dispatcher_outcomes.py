"""What becomes of endings once their verdicts are known."""

from __future__ import annotations

import threading

import pytest

from django_pgqueue.conf import Options
from django_pgqueue.jobs import finish
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.policies.limits import LimitUnblocker
from django_pgqueue.worker.claimer import Claimer
from django_pgqueue.worker.dispatcher import Dispatcher
from django_pgqueue.worker.executor import UnknownTasks
from django_pgqueue.worker.leases import LeaseRegistry
from django_pgqueue.worker.options import WorkerSettings
from django_pgqueue.worker.reporter import Reporter
from tests.support.tools import claim_one, new_job, reclaimed, session
from tests.worker.held import hold

pytestmark = pytest.mark.django_db(transaction=True)


class Stage:
    """The parts that meet there."""

    def __init__(self) -> None:
        announcer = Reporter(name="test")
        self.registry = LeaseRegistry(threading.Event())
        self.dispatcher = Dispatcher(
            using="default",
            registry=self.registry,
            claimer=Claimer(
                WorkerSettings(using="default", options=Options()), self.registry, UnknownTasks()
            ),
            limits=LimitUnblocker(using="default"),
            reporter=announcer,
        )

    def take(self) -> AttemptOutcome:
        """Return the ending of a job that was claimed and has run."""
        new_job()
        holding = hold(claim_one())
        self.registry.add([holding])
        self.registry.submit_outcome(holding, AttemptOutcome.done(holding.lease))
        (ending,) = self.registry.take_outcomes()
        return ending


def test_a_lease_is_forgotten_once_its_end_is_accepted() -> None:
    stage = Stage()
    endings = [stage.take(), stage.take()]
    accepted = finish.save_outcomes(endings[:1], using="default")
    assert stage.dispatcher.handle_accepted(endings, accepted) == 0
    assert stage.registry.keys() == [endings[1].lease.key]


def test_a_refused_end_is_forgotten_too_and_not_asked_again() -> None:
    stage = Stage()
    ending = stage.take()
    reclaimed(ending.lease)
    accepted = finish.save_outcomes([ending], using="default")
    assert stage.dispatcher.handle_unaccepted([ending], accepted, is_stopping=False) == 0
    assert (stage.registry.keys(), stage.registry.take_outcomes()) == ([], [])


def test_an_end_whose_row_is_locked_is_asked_again() -> None:
    stage = Stage()
    ending = stage.take()
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [ending.lease.job_id])
        accepted = finish.save_outcomes([ending], using="default")
        stage.dispatcher.handle_unaccepted([ending], accepted, is_stopping=False)
    assert stage.registry.keys() == [ending.lease.key]
    assert stage.registry.take_outcomes() == [ending]
