"""Operators see Celery's jobs by name and with readable arguments, and can cancel and retry them."""

from collections.abc import Callable
from pathlib import Path

import pytest

from .admin_client import CLIENT_SETUP, JOBS, get_page
from .crashes import start_worker, wait_until_idle
from .harness import Site

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", autouse=True)
def define_helpers(site: Site) -> None:
    site.run(CLIENT_SETUP)


def describe_everywhere(site: Site, celery_id: str) -> list[str]:
    """Return the job's page in the admin, and the output of the command that lists its arguments."""
    (job,) = site.wait_for_jobs(celery_id)
    outputs = site.run(
        "[pgqueue('jobs', 'list', id, '--payload', *more) for more in ([], ['--json'])]", id=str(job.id)
    )
    return [get_page(site, f"{JOBS}{job.id}/change/"), *outputs]


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_arguments_are_readable_and_secrets_are_hidden(site: Site, serializer: str) -> None:
    celery_id = site.run(
        "charge.apply_async(['Lovelace', 'card-number', 'open-sesame'], serializer=name).id", name=serializer
    )

    for text in describe_everywhere(site, celery_id):
        assert "mysite.tasks.charge" in text and "Lovelace" in text
        assert "card-number" not in text and "open-sesame" not in text
        assert "content-encoding" not in text  # This is part of the raw message.
    assert "report_end" not in describe_everywhere(site, celery_id)[0]
    assert site.wait_for_result(celery_id) == ("SUCCESS", ["Lovelace", "card-number", "open-sesame", None])


@pytest.mark.parametrize(
    "call", ["['Lovelace', 'card-number', 'open-sesame']", "['Lovelace'], {'card': 'card-number'}"]
)
def test_secrets_are_hidden_if_the_sender_lacks_the_task(site: Site, key: str, call: str) -> None:
    site.run(
        "with mock.patch.dict(app.tasks):\n"
        "    del app.tasks['mysite.tasks.charge']\n"
        f"    app.send_task('mysite.tasks.charge', {call}, task_id=key)\n"
        "key",
        key=key,
    )

    for text in describe_everywhere(site, key):
        assert "Lovelace" in text and "card-number" not in text and "open-sesame" not in text


def test_arguments_are_hidden_only_if_neither_sender_nor_admin_has_the_task(site: Site, key: str) -> None:
    site.run(
        "app.send_task('elsewhere', ['first'], {'b': 'second-value'}, task_id=key, queue='unserved').id",
        key=key,
    )
    known = site.run("describe.apply_async(['first-value']).id")
    (job,) = site.wait_for_jobs(known)

    assert not any("second-value" in text for text in site.run("[pgqueue('jobs', 'list', '--payload')]"))
    assert "first-value" in site.run(
        "with mock.patch.dict(app.tasks):\n"
        "    del app.tasks['mysite.tasks.describe']\n"
        "    output = pgqueue('jobs', 'list', id, '--payload')\n"
        "output",
        id=str(job.id),
    )


def test_extended_result_omits_only_the_arguments_of_a_sensitive_task(new_site: Callable[..., Site]) -> None:
    site = new_site("CELERY_RESULT_EXTENDED = True")
    site.start_worker()
    ids = site.run("[charge.delay('Lovelace', 'card-number').id, add.delay(1, 2).id]")
    for celery_id in ids:
        site.wait_for_result(celery_id)

    assert site.run(
        "from django_celery_results.models import TaskResult\n"
        "[TaskResult.objects.get(task_id=each).task_args for each in ids]",
        ids=ids,
    ) == ['"********"', '"(1, 2)"']


def test_message_is_not_listed_as_an_argument(site: Site, key: str) -> None:
    site.run("add.apply_async([1, 2], task_id=key).id", key=key)

    assert ">a=1, b=2<" in get_page(site, f"{JOBS}?q={key}")
    for text in describe_everywhere(site, key):
        assert "celery_message" not in text


def test_expired_task_is_described_as_expired(site: Site, key: str) -> None:
    site.call("add.apply_async([1, 2], task_id=key, countdown=0.2, expires=0.1)", key=key)

    pages = [get_page(site, f"{JOBS}{path}") for path in (f"?q={key}", f"{site.jobs(key)[0].id}/change/")]
    for text in (*pages, site.run("pgqueue('jobs', 'explain', key)")):
        assert "the task expired" in text and "was requested" not in text
    assert "has expired" in site.run("operations.retry(id).message", id=site.jobs(key)[0].id)


@pytest.mark.compat
def test_argsrepr_and_kwargsrepr_hide_the_arguments(site: Site) -> None:
    celery_id = site.run(
        "describe.apply_async(['first-value'], {'b': 'second-value'}, argsrepr='()', kwargsrepr='{}').id"
    )

    for text in describe_everywhere(site, celery_id):
        assert "first-value" not in text and "second-value" not in text


def test_retry_keeps_the_arguments_hidden(site: Site, key: str) -> None:
    options = "task_id=key, argsrepr='()', kwargsrepr='{}'"
    site.call(f"retry_once.apply_async(['first-value'], {{'extra': 'second-value'}}, {options})", key=key)

    page = get_page(site, f"{JOBS}{site.jobs(key)[1].id}/change/")
    assert "first-value" not in page and "second-value" not in page


@pytest.mark.parametrize(
    "signature", ["charge.starmap([['Ada', 'card-number']])", "charge_with_typo.s('Ada', 'card-number')"]
)
def test_sensitive_argument_is_hidden_if_its_position_is_unknown(site: Site, signature: str) -> None:
    for text in describe_everywhere(site, site.run(f"{signature}.delay().id")):
        assert "mysite.tasks.charge" in text and "card-number" not in text


def test_cancellation_of_a_moved_job_is_reported_in_its_new_queue(site: Site, key: str) -> None:
    site.run("add.apply_async([1, 2], task_id=key, queue='unserved', countdown=600).id", key=key)

    site.run("operations.move(id, queue='celery'); operations.cancel(id).changed", id=site.jobs(key)[0].id)

    assert site.wait_for_result(key)[0] == "REVOKED"


def test_cancelled_task_cannot_continue_by_retrying(thread_site: Site, key: str) -> None:
    thread_site.run("wait_and_retry.apply_async([key], task_id=key).id", key=key)
    thread_site.wait_for_note(key, "waiting")
    (job,) = thread_site.jobs(key)

    thread_site.run("operations.cancel(id).changed", id=job.id)
    thread_site.workers[0].wait_for_output(f"Job {job.id} ({job.task}) is being cancelled")
    thread_site.open_gate(key)

    assert thread_site.wait_for_result(key)[0] == "REVOKED"
    assert thread_site.events(key) == ["waiting"]


def test_task_that_catches_its_cancellation_succeeds(thread_site: Site, key: str) -> None:
    thread_site.run("ignore_cancellation.apply_async([key], task_id=key).id", key=key)
    thread_site.wait_for_note(key, "waiting")
    (job,) = thread_site.jobs(key)

    thread_site.run("operations.cancel(id).changed", id=job.id)

    assert thread_site.wait_for_result(key)[0] == "SUCCESS"
    assert [each.state for each in thread_site.wait_for_jobs(key)] == ["done"]


def test_job_is_found_by_its_celery_id(site: Site) -> None:
    celery_id = site.run("add.delay(1, 2).id")
    (job,) = site.wait_for_jobs(celery_id)

    assert f"{JOBS}{job.id}/change/" in get_page(site, f"{JOBS}?q={celery_id}")
    assert "celery:mysite.tasks.add" in site.run("pgqueue('jobs', 'explain', id)", id=celery_id)


def test_page_of_a_retried_job_shows_the_error_and_links_the_retry(site: Site, key: str) -> None:
    site.call("retry_automatically.apply_async(task_id=key)", key=key)
    first, second = site.jobs(key)

    page = get_page(site, f"{JOBS}{first.id}/change/")
    assert "KeyError" in page and f"{JOBS}{second.id}/change/" in page
    assert f"{JOBS}{first.id}/change/" in get_page(site, f"{JOBS}{second.id}/change/")


@pytest.mark.nightly_variants
@pytest.mark.parametrize("page", ["job/", "failure/", "queue/", "worker/", ""])
def test_admin_lists_work_with_celerys_jobs(site: Site, key: str, page: str) -> None:
    site.call("fail.delay()")
    site.run("app.control.revoke(key)", key=key)
    get_page(site, f"/admin/django_pgqueue/{page}")


def test_cancelling_in_the_admin_revokes_the_result(site: Site, key: str) -> None:
    site.run("traced.apply_async(task_id=key, countdown=600).id", key=key)

    site.run("browser.post(url, {'post': 'yes'}).status_code", url=f"{JOBS}{site.jobs(key)[0].id}/cancel/")

    assert site.wait_for_result(key)[0] == "REVOKED"
    site.wait_for_note(key, "task_revoked")


def test_operator_can_retry_a_failed_task(site: Site, key: str) -> None:
    (job,) = site.wait_for_jobs(site.run("fail_late.apply_async([key], task_id=key).id", key=key))

    assert site.run("operations.retry(id).changed", id=job.id)

    site.wait_for_jobs(key)
    assert site.events(key) == ["started", "started"]


@pytest.mark.parametrize("member", ["fail.s().set(task_id=key)", "fail.s().set(task_id=key) | add.s(1)"])
def test_operator_cannot_retry_a_member_of_a_chord(site: Site, key: str, member: str) -> None:
    site.run(f"chord([{member}, add.s(1, 2)])(total.s()).id", key=key)
    (job,) = site.wait_for_jobs(key)

    accepted, message = site.run("r = operations.retry(id); bool(r), r.message", id=job.id)

    assert not accepted and "chord" in message and "Send the workflow again" in message


@pytest.mark.nightly_variants
@pytest.mark.compat
@pytest.mark.parametrize(("backend", "pool"), [("django-db", "processes"), ("file://{}", "threads")])
def test_operator_cannot_repeat_a_done_step_whose_chain_leads_to_a_chord(
    new_site: Callable[..., Site], tmp_path: Path, backend: str, pool: str
) -> None:
    site = new_site(f"CELERY_RESULT_BACKEND = {backend.format(tmp_path)!r}")
    start_worker(site, pool=pool, wait=False)
    site.run(
        """
        step = lambda: add.si(1, 2)
        join = lambda: chord([step(), step()], total.s())
        chain(step().set(task_id="direct"), join()).delay()
        chain(step().set(task_id="distant"), step(), join()).delay()
        chain(step().set(task_id="implicit"), group(step(), step()), step()).delay()
        chain(step().set(task_id="nested"), group(step(), chain(step(), join()))).delay()
        chain(step().set(task_id="plain"), group(step(), step())).delay()
        chain(fail.si().set(task_id="failed"), join()).delay()
        chain(join(), step().set(task_id="after")).delay().id
        """
    )
    wait_until_idle(site)

    refusals = {}
    for name in ("direct", "distant", "implicit", "nested", "plain", "failed", "after"):
        source = "r = operations.retry(id, include_done=True); bool(r), r.message"
        accepted, message = site.run(source, id=site.jobs(name)[0].id)
        if not accepted:
            refusals[name] = message

    assert refusals.keys() == {"direct", "distant", "implicit", "nested"}
    assert all("send the workflow again" in message for message in refusals.values())


def test_operator_can_retry_a_cancelled_step_before_a_chord(site: Site, key: str) -> None:
    first_step = "add.s(1, 2).set(task_id=key, countdown=600)"
    body_id = site.run(f"chain({first_step}, chord([add.s(10), add.s(20)], total.s())).delay().id", key=key)
    (job,) = site.jobs(key)
    site.run("operations.cancel(id).changed", id=job.id)
    assert site.wait_for_result(key)[0] == "REVOKED"

    assert site.run("operations.retry(id).changed and operations.run_now(id).changed", id=job.id)

    site.wait_for_jobs(body_id)
    assert site.wait_for_result(body_id) == ("SUCCESS", 36)


def test_unknown_task_is_never_imported_and_waits_for_a_worker_that_knows_it(site: Site, key: str) -> None:
    site.run("app.send_task('this.s', task_id=key).id", key=key)

    site.workers[0].wait_for_output("celery:this.s")

    assert "Beautiful is better than ugly" not in site.workers[0].output
    site.wait_until(lambda: site.jobs(key)[0].state == "scheduled", "the job is postponed")
    site.run("from io import StringIO")
    site.run("from django.core.management import call_command")
    explain = "call_command('pgqueue', 'jobs', 'explain', key, stdout=(out := StringIO())); out.getvalue()"
    site.wait_until(
        lambda: site.run(explain, key=key).splitlines()[1].startswith("ImportError: Celery has no task"),
        "the explanation starts with the error",
    )
    site.run("operations.cancel(id).changed", id=site.jobs(key)[0].id)
    assert site.wait_for_result(key)[0] == "REVOKED"


def test_backlog_of_removed_task_fails_together_and_celery_is_told(new_site: Callable[..., Site]) -> None:
    site = new_site("""
        from datetime import timedelta

        TASKS["default"]["OPTIONS"]["UNKNOWN_TASK_GRACE"] = timedelta(seconds=1)
    """)
    *_, last = site.run("[app.send_task('mysite.tasks.removed').id for _ in range(60)]")

    site.start_worker("--concurrency=1")

    assert site.wait_for_result(last)[0] == "FAILURE"
    assert site.run("type(app.AsyncResult(id).result).__name__", id=last) == "NotRegistered"
    assert site.jobs(last)[0].generation == 1
