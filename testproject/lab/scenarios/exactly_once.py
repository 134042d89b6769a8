"""Scenarios for side effects with fence(), complete(), once() and transactional tasks."""

from django_pgqueue import operations

from .. import invariants, sql_markers
from ..context import ScenarioContext
from ..scenario import Scenarios
from ..target import ALIAS

scenarios = Scenarios("exactly-once")


@scenarios.add(
    "effects", "fence(), complete(), transactional tasks and retries: each database effect exactly once"
)
def effects(lab: ScenarioContext) -> None:
    lab.enqueue("fenced", 20)
    lab.enqueue("transactional", 20)
    lab.enqueue("flaky", 10, failures=2)
    for letter in "AB":
        lab.worker(letter, concurrency=4)
    lab.wait_for_all_jobs()
    lab.stop_workers()
    rows = lab.observer.run("SELECT kind, count(*) FROM lab_effects GROUP BY kind ORDER BY kind")
    expected = [["completing", 20], ["fenced", 20], ["plain", 10], ["transactional", 20]]
    lab.check("each job had each of its effects once", rows == expected, rows)
    lab.check_value("20 failures are on record", "SELECT count(*) FROM django_pgqueue_failure", 20)
    lab.check_value(
        "the result given to complete() was kept",
        "SELECT count(*) FROM django_pgqueue_job WHERE task LIKE '%.fenced' AND result::text = generation::text",
        20,
    )
    invariants.check(lab)


@scenarios.add("saved-effect", "once(): a failure after the mail runs the job again, but does not send again")
def saved_effect(lab: ScenarioContext) -> None:
    lab.enqueue("mail", fail_first=True)
    lab.worker("A")
    lab.wait_for_state(1, "done", 2)
    lab.stop_workers()
    rows = lab.observer.run("SELECT count(*), sum(sent) FROM lab_mails")
    lab.check("two attempts, one mail", rows == [[1, "1"]] or rows == [[1, 1]], rows)
    lab.check_value(
        "the second attempt got the saved reply", "SELECT result::text FROM django_pgqueue_job", '"accepted"'
    )
    invariants.check(lab)


@scenarios.add("cancel-running", "Cancelling a running job notifies its worker and stops the job")
def cancel_running(lab: ScenarioContext) -> None:
    lab.enqueue("polite")
    lab.worker("A")
    lab.wait_for_checkpoint(1)
    reply = operations.cancel(1, using=ALIAS)
    lab.record.call("operations.cancel(1)", reply.message)
    lab.check("cancellation is requested", reply.message == "cancellation requested", reply.message)
    lab.wait_for_state(1, "cancelled", 1)
    rows = lab.observer.run("SELECT kind, generation FROM django_pgqueue_failure")
    lab.check("the attempt is on record as cancelled", rows == [["cancelled", 1]], rows)
    lab.stop_workers()
    invariants.check(lab)


@scenarios.add(
    "crash-before-the-record",
    "A crash before once() saves its result resends the email, unless a key deduplicates it",
)
def crash_before_the_record(lab: ScenarioContext) -> None:
    proxy = lab.proxy()
    for keyed, mails in ((True, 1), (False, 2)):
        lab.observer.run_unrecorded("TRUNCATE lab_mails")
        (job_id,) = lab.enqueue("mail", keyed=keyed)
        trap = proxy.set_trap(sql_markers.EFFECT, at="before")
        victim = lab.worker("A", via=proxy.target, wait=False)
        lab.until("the email is sent, and the statement that records it is intercepted", trap.caught.is_set)
        victim.kill()
        trap.drop()
        lab.record.event("SIGKILL to worker-A")
        lab.worker("B")
        lab.wait_for_state(job_id, "done", 2)
        lab.stop_workers()
        rows = lab.observer.run("SELECT count(*), sum(sent)::int FROM lab_mails")
        how = (
            "with the job's key, the receiver drops the second"
            if keyed
            else "without a key, both mails go out"
        )
        lab.check(f"two requests: {how}", rows == [[mails, 2]], rows)
    invariants.check(lab)
