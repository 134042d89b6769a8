"""Half-open connections: a host, or the way to it, is gone without a word, and one side or both do not know."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import product

import pytest

from testproject.lab.points import CLAIM, END
from testproject.lab.proxy import Proxy
from tests.support.stage import Stage, Worker

ROLES = ("loop", "heartbeat", "maintenance")
LEASE_SECONDS = 2.0
RECOVERY_SECONDS = LEASE_SECONDS + 15
PATIENT = ("--lease", "60")


def behind(stage: Stage, proxy: Proxy, *flags: str, **given: object) -> Worker:
    """Start a worker that reaches the server only through the proxy, by TCP."""
    params = proxy.target.params
    url = f"postgres://{params['user']}@127.0.0.1:{params['port']}/{params['dbname']}?sslmode=disable&gssencmode=disable"
    return stage.worker(*flags, env={"PGQUEUE_DATABASE_URL": url}, **given)


@contextmanager
def within(seconds: float) -> Iterator[None]:
    since = time.monotonic()
    yield
    assert time.monotonic() - since < seconds


def cut_the_power(proxy: Proxy, worker: Worker) -> None:
    """Let the worker's host be gone: no packet of it comes any more, and none is answered."""
    assert proxy.blackhole() > 0
    worker.kill()


# The server does not know that the worker is gone


@pytest.mark.slow
def test_a_power_cut_inside_the_exchange_holds_up_its_jobs_for_a_lease_and_a_little(
    lonely: Stage, proxy: Proxy
) -> None:
    """Its COMMIT was never seen: the rows stay locked as long as the server believes in the session."""
    doomed = behind(lonely, proxy, "--lease", str(LEASE_SECONDS), "--concurrency", "32")
    trap = proxy.set_trap(CLAIM, at="request")
    lonely.enqueue_many("mark", 32)
    assert trap.caught.wait(60)
    cut_the_power(proxy, doomed)
    with within(RECOVERY_SECONDS):
        lonely.worker("--lease", str(LEASE_SECONDS), "--concurrency", "32", name="survivor")
        lonely.wait_all_done(32, seconds=RECOVERY_SECONDS)
    assert len(lonely.notes("ran")) == 32


@pytest.mark.slow
@pytest.mark.parametrize(
    "task", ["complete_at_once", pytest.param("transactional_note", marks=pytest.mark.nightly)]
)
def test_a_power_cut_in_a_jobs_own_commit_holds_it_up_for_a_lease_and_a_little(
    lonely: Stage, proxy: Proxy, task: str
) -> None:
    """That session may be idle in its transaction for as long as it likes; its host may not."""
    doomed = behind(lonely, proxy, "--lease", str(LEASE_SECONDS))
    trap = proxy.set_trap(END, at="request")
    job = lonely.enqueue(task)
    assert trap.caught.wait(60)
    cut_the_power(proxy, doomed)
    with within(RECOVERY_SECONDS):
        lonely.worker("--lease", str(LEASE_SECONDS), name="survivor")
        lonely.wait_state(job, "done", seconds=RECOVERY_SECONDS)
    assert lonely.brief(job) == ("done", 2, 2)
    assert lonely.failures(job) == [(1, "lease_expired", "")]


# The worker does not know that the way to the server is gone


@pytest.mark.slow
@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize("direction", ["replies", pytest.param("requests", marks=pytest.mark.nightly)])
def test_a_service_whose_session_is_dark_goes_on_with_a_new_one_and_the_old_one_is_ended(
    lonely: Stage, proxy: Proxy, role: str, direction: str
) -> None:
    worker = behind(lonely, proxy, *PATIENT, "--interval", "0.3", faults="impatient")
    held = lonely.enqueue("hold", "end")
    lonely.wait_note("started", held)
    lonely.wait(lambda: len(lonely.sessions(worker, role)) == 1, "the session is there")
    (before,) = lonely.sessions(worker, role)
    assert proxy.blackhole(role, requests=direction == "requests", replies=direction == "replies") == 1
    lonely.wait(
        lambda: [row["pid"] != before["pid"] for row in lonely.sessions(worker, role)] == [True],
        lambda: f"the session is replaced; {lonely.sessions(worker, role)}\n{lonely.logs()}",
        seconds=40,
    )
    later = lonely.enqueue("noop", state="scheduled")
    lonely.wait_state(later, "done")
    lonely.open("end")
    lonely.wait_state(held, "done")
    assert lonely.brief(held) == ("done", 1, 1)
    worker.stop()
    assert worker.wait() == 0


@pytest.mark.slow
def test_a_heartbeat_whose_session_is_dark_loses_no_lease_of_a_few_seconds(
    lonely: Stage, proxy: Proxy
) -> None:
    """A firewall forgets one connection, and the network is well: the beat is cut while another one still helps."""
    lease = ("--lease", "9")
    behind(lonely, proxy, *lease)
    held = lonely.enqueue("hold", "end")
    lonely.wait_note("started", held)
    lonely.worker(*lease, name="thief")
    for _ in range(2):
        before = lonely.job(held)["lease_until"]
        assert proxy.blackhole("heartbeat") > 0
        lonely.wait(
            lambda before=before: lonely.job(held)["lease_until"] > before, "it is renewed", seconds=20
        )
    lonely.open("end")
    lonely.wait_state(held, "done")
    assert lonely.brief(held) == ("done", 1, 1)


OWN_COMMITS = {
    "complete_at_once": (("done", 1, 1), []),
    "acomplete_at_once": (("done", 1, 1), []),
    "transactional_note": (("done", 1, 1), []),
}


OFTEN = {("complete_at_once", "none"), ("acomplete_at_once", "timeout")}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "limit"),
    [
        pytest.param(*each, marks=[] if each in OFTEN else pytest.mark.nightly)
        for each in product(OWN_COMMITS, ("none", "timeout"))
    ],
)
def test_a_lost_reply_to_a_jobs_own_commit_is_settled_by_its_row_and_frees_the_slot(
    lonely: Stage, proxy: Proxy, task: str, limit: str
) -> None:
    expected, failures = OWN_COMMITS[task]
    options = {"tasks": {"TIMEOUT": 1}} if limit == "timeout" else {}
    worker = behind(lonely, proxy, *PATIENT, "--concurrency", "1", settings=options, faults="impatient")
    trap = proxy.set_trap(END, at="reply")
    job = lonely.enqueue(task)
    assert trap.caught.wait(60)
    # The thread of an async task's synchronous parts gives its session the worker's name after it is open.
    assert proxy.blackhole("" if task == "acomplete_at_once" else "job 0", requests=False) == 1
    trap.forward()
    later = lonely.enqueue("mark")
    lonely.wait_state(later, "done", seconds=15)
    assert lonely.brief(job) == expected
    assert lonely.failures(job) == failures
    assert lonely.rejections(job) == []
    assert worker.output.count("no reply to COMMIT") == 1
    lonely.wait(lambda: len(lonely.sessions(worker, "job")) <= 2, "the dark session is ended")


@pytest.mark.slow
def test_a_child_process_settles_a_lost_reply_to_its_jobs_own_commit_by_itself(
    lonely: Stage, proxy: Proxy
) -> None:
    worker = behind(lonely, proxy, *PATIENT, "--pool", "processes", "--concurrency", "1", faults="impatient")
    trap = proxy.set_trap(END, at="reply")
    job = lonely.enqueue("complete_at_once")
    assert trap.caught.wait(60)
    assert proxy.blackhole("job", requests=False) == 1
    trap.forward()
    lonely.wait_state(lonely.enqueue("mark"), "done", seconds=15)
    assert lonely.brief(job) == ("done", 1, 1)
    assert (lonely.failures(job), lonely.rejections(job)) == ([], [])
    assert "no reply to COMMIT" in worker.output


@pytest.mark.slow
def test_a_lost_reply_to_the_commit_of_a_fence_is_an_error_of_the_job_which_runs_again(
    lonely: Stage, proxy: Proxy
) -> None:
    """Nothing in the row tells whether it was committed: as for any other commit of a job's."""
    behind(lonely, proxy, *PATIENT, "--concurrency", "1", faults="impatient")
    trap = proxy.set_trap("INSERT INTO fenced_note", at="reply")
    lonely.sql("CREATE TABLE IF NOT EXISTS fenced_note (job_id bigint)")
    job = lonely.enqueue("note_under_a_fence")
    assert trap.caught.wait(60)
    proxy.blackhole("job 0", requests=False)
    trap.forward()
    lonely.wait_state(job, "done", seconds=20)
    assert lonely.brief(job) == ("done", 2, 2)
    assert lonely.failures(job) == [(1, "error", "django.db.utils.OperationalError")]
