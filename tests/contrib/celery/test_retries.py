"""A Celery retry is counted and shown like a native retry, although a new job makes the next attempt."""

import json
import re
import socket
from collections.abc import Callable
from urllib.request import urlopen

import pytest

from .admin_client import CLIENT_SETUP, JOBS, get_page
from .harness import ClientError, Site

pytestmark = pytest.mark.slow

NATIVE = "mysite.retrying.native"
TASKS = {NATIVE, "celery:early", "celery:late", "celery:bare", "celery:unraised"}
SETTINGS = "CELERY_IMPORTS = ['mysite.retrying']"
CALLS = 25


def run_next_attempts(site: Site) -> None:
    site.run("operations.run_now(Job.objects.filter(state='scheduled')).changed")
    wait_until_idle(site)


def wait_until_idle(site: Site) -> None:
    busy = "SELECT 1 FROM django_pgqueue_job WHERE state IN ('ready', 'running')"
    site.wait_until(lambda: not site.sql(busy), "the attempts have ended")


def get_tasks_with_alert(site: Site) -> set[str]:
    """Return the tasks whose jobs keep the alert on. Failures that span some time would prolong it by themselves."""
    site.sql("UPDATE django_pgqueue_failure SET created_at = now()")
    text = site.run("repr([each for each in operations.overview().problems if each.kind == 'failures'])")
    return {task for task in TASKS if task in text}


def stop_and_count(site: Site) -> dict[str, tuple[int, ...]]:
    """Return each task's done, retried and failed attempts, once the worker has saved them."""
    site.workers[0].stop()
    assert site.workers[0].wait() == 0
    rows = site.sql(
        "SELECT task, sum(done) a, sum(retried) b, sum(failed) c FROM django_pgqueue_jobstats GROUP BY task"
    )
    return {row.task: tuple(row[1:]) for row in rows}


@pytest.mark.parametrize("pool", ["processes", pytest.param("threads", marks=pytest.mark.nightly)])
def test_retry_counts_like_a_native_retry(new_site: Callable[..., Site], pool: str) -> None:
    site = new_site(SETTINGS)
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    worker = site.start_worker(f"--pool={pool}", f"--metrics-port={port}", "--interval=0.1", "-v2")
    site.run(CLIENT_SETUP)
    site.run("from mysite.retrying import bare, early, late, native, unraised")
    site.run("senders = [native.enqueue, early.delay, late.delay, bare.delay, unraised.delay]")
    site.run(f"for send in senders * {CALLS}: send('a')")

    wait_until_idle(site)
    assert get_tasks_with_alert(site) == TASKS
    run_next_attempts(site)
    assert get_tasks_with_alert(site) == TASKS
    assert ": done in" not in worker.output
    site.run("Row.objects.create(key='a').pk")
    run_next_attempts(site)
    assert get_tasks_with_alert(site) == set()

    def count_attempts_of_finished_jobs() -> float:
        with urlopen(f"http://127.0.0.1:{port}/metrics") as response:
            return sum(map(float, re.findall(r"attempts\w*_sum\S* (\S+)", response.read().decode())))

    site.wait_until(lambda: count_attempts_of_finished_jobs() == 3 * CALLS * len(TASKS), "the metrics agree")
    assert stop_and_count(site) == dict.fromkeys(TASKS, (CALLS, 2 * CALLS, 0))
    assert "retried" not in site.run("pgqueue('jobs', 'list', '--task', name)", name=NATIVE)
    assert site.run("from testproject.lab.queue_invariants import find_violations\nfind_violations()") == {}
    refused = site.run(
        "dict(operations.retry(Job.objects.filter(task='celery:late', result='RETRY')).skipped)"
    )
    assert sum(refused.values()) == 2 * CALLS and len(refused) == 11


@pytest.mark.nightly
def test_spans_name_the_errors_of_a_retry_and_a_failure(new_site: Callable[..., Site]) -> None:
    site = new_site("CELERY_IMPORTS = ['mysite.retrying', 'mysite.tracing']")
    site.start_worker("--interval=0.1")
    site.run("app.send_task('in_handler', task_id='a').id")

    first, _ = site.wait_for_jobs("a")
    assert [failure.message for failure in site.failures(first.id)] == ["no answer"]
    spans = [site.wait_for_note("span", f"attempt {number}") for number in (1, 2)]
    assert [(span["status"], span["pgqueue.state"], span["error.type"]) for span in spans] == [
        ("ERROR", "retried", "ConnectionError"),
        ("ERROR", "failed", "celery.exceptions.MaxRetriesExceededError"),
    ]


@pytest.mark.nightly_variants
@pytest.mark.parametrize("catches", [False, True])
def test_operator_cannot_retry_a_task_that_has_replaced_itself(
    new_site: Callable[..., Site], catches: bool
) -> None:
    site = new_site(SETTINGS)
    site.start_worker("--interval=0.1")
    site.run("app.send_task('replaced', [catches], task_id='a').id", catches=catches)
    wait_until_idle(site)
    first, second = site.jobs("a")

    assert "already replaced" in site.run("operations.retry(id).message", id=first.id)
    assert site.jobs("a") == [first, second]


@pytest.mark.compat
def test_polling_for_a_chord_is_not_a_failure(new_site: Callable[..., Site]) -> None:
    site = new_site()
    site.start_worker("--pool=threads", "--interval=0.1")
    site.run(
        "app.tasks['celery.chord_unlock'].apply_async(['group', total.s()],"
        " {'interval': 600, 'result': [app.AsyncResult('pending').as_tuple()]}, task_id='poll').id"
    )
    wait_until_idle(site)
    first, _ = site.jobs("poll")

    assert stop_and_count(site) == {"celery:celery.chord_unlock": (1, 0, 0)}
    assert site.failures(first.id) == []
    assert not site.run("operations.retry(id).changed", id=first.id)


def test_job_is_shown_as_retried_with_celerys_attempt_number(site: Site, key: str) -> None:
    site.run(CLIENT_SETUP)
    site.call("retry_in_transaction.apply_async([key, 2], task_id=key)", key=key)
    ids = [str(job.id) for job in site.wait_for_jobs(key)]

    table = site.run("pgqueue('jobs', 'list', *ids)", ids=ids).splitlines()[1:]
    assert [line.split()[1:3] for line in table] == [["done", "#3"], ["retried", "#2"], ["retried", "#1"]]
    row = json.loads(site.run("pgqueue('jobs', 'list', *ids, '--json')"))[1]
    assert (row["state"], row["shown_state"], row["external_attempt"]) == ("done", "retried", 2)
    assert site.run("pgqueue('jobs', 'explain', ids[0])").splitlines()[0].endswith(", retried")
    page = get_page(site, f"{JOBS}?q={key}")
    assert page.count(">retried</span>") == 2 and "attempt 2" in page and "KeyError" in page
    page = get_page(site, f"{JOBS}{ids[0]}/change/")
    assert ">retried</span>" in page and "pgqueue-done" not in page and "Done" not in page


@pytest.mark.nightly_variants
def test_operator_cannot_retry_while_celerys_retry_waits(each_site: Site, key: str) -> None:
    site = each_site
    site.run(CLIENT_SETUP)
    site.run("traced.apply_async(['retry'], task_id=key).id", key=key)
    site.wait_for_note(key, "on_retry")
    first, second = site.jobs(key)
    pointer = f"next attempt is job {second.id}."

    assert pointer in site.run("operations.retry(id).message", id=first.id)
    assert pointer in site.run("str(operations.retry([id]))")
    with pytest.raises(ClientError, match="Some jobs were not changed"):
        site.run("pgqueue('jobs', 'retry', str(id), '--state=done')")
    page = get_page(site, f"{JOBS}{first.id}/change/")
    assert pointer in page and f"{JOBS}{first.id}/retry/" not in page
    data = {"post": "yes", "action": "retry_jobs", "_selected_action": first.id, "seen_generation": 1}
    for url in (f"{JOBS}{first.id}/retry/", JOBS):
        assert pointer in site.run(
            "browser.post(url, data, follow=True).content.decode()", url=url, data=data
        )
    assert site.jobs(key) == [first, second]


def test_operator_cannot_retry_a_task_that_retried_without_raising(site: Site, key: str) -> None:
    site.call("retry_without_raising.apply_async(task_id=key)", key=key)
    first, second = site.wait_for_jobs(key)

    assert f"job {second.id}." in site.run("operations.retry(id).message", id=first.id)


@pytest.mark.nightly
def test_retry_goes_to_the_old_broker_once_the_transport_is_removed(new_site: Callable[..., Site]) -> None:
    site = new_site()
    site.run("retry_automatically.apply_async(task_id='a').id")
    site.start_worker(
        "--pool=threads", settings="del CELERY_BROKER_TRANSPORT; CELERY_BROKER_URL = 'memory://'"
    )

    (job,) = site.wait_for_jobs("a")

    assert "not in this database" in site.run("operations.retry(id).message", id=job.id)
