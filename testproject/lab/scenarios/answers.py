"""Scenarios in which an answer is sent while its job begins to wait."""

import random

from django_pgqueue.jobs.answers import SEND_ANSWER

from .. import invariants
from ..context import ScenarioContext
from ..scenario import Scenarios
from ..waiting import pause

scenarios = Scenarios("flows")

RACING_JOBS = 100


@scenarios.add(
    "answer-before-suspension",
    "An answer commits after its job has looked, but before the job is suspended or its worker is killed",
)
def answer_before_suspension(lab: ScenarioContext) -> None:
    (suspended,) = lab.enqueue("answered", gate="first")
    victim = lab.worker("A")
    lab.wait_for_checkpoint(suspended)
    lab.observer.run(SEND_ANSWER, f"job-{suspended}", "1")
    pause(0.5)  # Promotion must leave the answer of a running job alone.
    lab.open_gate("first")
    lab.wait_for_state(suspended, "done", 2)

    (killed,) = lab.enqueue("answered", gate="second")
    lab.wait_for_checkpoint(killed)
    lab.observer.run(SEND_ANSWER, f"job-{killed}", "1")
    victim.kill()
    lab.record.event("SIGKILL to worker-A before it suspends the job")
    lab.open_gate("second")
    lab.worker("B")
    _check_each_job_has_its_first_answer(lab, 2)


@scenarios.add(
    "answer-race",
    "Senders commit, roll back and repeat answers while two workers start the jobs: no wake-up is lost",
)
def answer_race(lab: ScenarioContext) -> None:
    lab.worker("A", concurrency=2)
    lab.worker("B", concurrency=2, pool="processes")
    sender, choices = lab.session("sender"), random.Random(0)
    for _ in range(RACING_JOBS):
        (job_id,) = lab.enqueue("answered")
        lab.observer.run_unrecorded("NOTIFY django_pgqueue_ready")
        for value, end in (("0", "ROLLBACK"), ("1", "COMMIT"), ("2", "COMMIT")):
            pause(choices.uniform(0, 0.01))
            sender.run_unrecorded("BEGIN")
            sender.run_unrecorded(SEND_ANSWER, f"job-{job_id}", value)
            pause(
                choices.choices([0, 0.005, 0.08], [10, 10, 1])[0]
            )  # The last outlasts the job's lock timeout.
            sender.run_unrecorded(end)
    _check_each_job_has_its_first_answer(lab, RACING_JOBS)


def _check_each_job_has_its_first_answer(lab: ScenarioContext, count: int) -> None:
    lab.wait_for_all_jobs()
    lab.stop_workers()
    lab.check_value(
        "each job completed once, with its first committed answer",
        "SELECT count(*) FROM django_pgqueue_job AS j JOIN lab_effects ON job_id = j.id WHERE result = '1'",
        count,
    )
    invariants.check(lab)
