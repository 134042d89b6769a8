"""Work that the release begins and the current code finishes. test_stored_data.py calls these steps in order.

The release's workers serve the queues "default" and "doomed". Jobs in other queues wait for the upgrade.
"""

from datetime import UTC, datetime

import celery

import django_pgqueue
from django_pgqueue import Rate, chain, group, operations
from django_pgqueue.models import Job, Schedule

from . import cases, tasks


def begin():
    """Enqueue the jobs that the release runs, and return the IDs of the notable ones by name."""
    add_later, collect_later = tasks.add.using(queue_name="later"), tasks.collect.using(queue_name="later")
    results = {
        "done": tasks.echo.enqueue("done", {"total": "19,90 €"}),
        "failed": tasks.pay.enqueue("failed", "fail"),
        "scheduled": tasks.pay.enqueue("scheduled", "retry"),
        "running": tasks.pay.using(queue_name="doomed").enqueue("running", "hang"),
        "rejected": tasks.pay.enqueue("rejected", "lose lease"),
        "ready": tasks.echo_unique.using(queue_name="later").enqueue("ready", "original"),
        "cancelled": tasks.echo.enqueue("cancelled", "never"),
        "blocked": group(chain(tasks.add.s(1), add_later.s(10)), tasks.add.s(2))
        .then(collect_later.s("blocked"))
        .enqueue()
        .last,
        "after_failure": chain(tasks.pay.s("failed_step", "fail"), tasks.collect.s("after_failure"))
        .enqueue()
        .last,
        "within_rate": tasks.echo_daily.enqueue("rate", "first"),
        "over_rate": tasks.echo_daily.enqueue("rate", "second"),
        "paused": tasks.echo.using(queue_name="paused").enqueue("paused", "resumed"),
    }
    if cases.HAS_FORMAT_2:
        failing = tasks.fail.using(queue_name="later", max_attempts=1).s("grown")
        chain(tasks.grow.s("later"), collect_later.s("grown"), failing).enqueue(
            on_failure=tasks.echo.using(queue_name="later").s("grown_undone", "undone")
        )
    if cases.HAS_FORMAT_3:
        results["waiting"] = tasks.wait_for_answer.enqueue("waiting", 3600)
        results["reminded"] = tasks.wait_for_answer.enqueue("reminded", 0, 3600)
        results["answered"] = tasks.wait_for_answer.enqueue("answered", 3600)
        tasks.wait_for_answer.using(queue_name="later").enqueue("early", 3600)
        django_pgqueue.send_answer("early", "yes")
    operations.cancel(results["cancelled"], by="ada")
    operations.pause_queue("paused", by="ada")
    operations.set_queue_concurrency("paused", 3)

    first, second = tasks.celery_add.s(1, 2).set(queue="default"), tasks.celery_add.s(10, 20)
    celery.chain(first.clone(), tasks.celery_record.s("half_chain").set(queue="later")).delay()
    body = tasks.celery_record.s("half_chord").set(queue="later")
    celery.chord([first.clone(), second.set(queue="later")], body).delay()
    tasks.celery_retry.apply_async(["half_retry"], {"queue": "later"}, queue="default")

    Schedule.objects.create(
        name="created",
        task="shop.tasks.report_occurrence",
        arguments={"args": ["created_schedule"], "kwargs": {}},
        rule="0 0 1 1 *",
        time_zone="Asia/Tokyo",
    )
    operations.run_schedule("declared", scheduled_for=datetime(2020, 1, 1, tzinfo=UTC), by="ada")
    operations.disable_schedule("disabled")
    return {name: int(result.id) for name, result in results.items()}


def leave_backlog():
    """Enqueue every case, and make the schedules due as if the workers had been stopped for years."""
    cases.send_all("stored", "later")
    if cases.HAS_FORMAT_3:
        django_pgqueue.send_answer("answered", "yes")
    Schedule.objects.update(next_run_at=datetime(2021, 1, 1, tzinfo=UTC))


def read_results(ids):
    """Return what a website learns from the result of each named job."""
    results = {}
    for name, job_id in ids.items():
        result = tasks.echo.get_backend().get_result(str(job_id))
        results[name] = {
            "status": result.status,
            "args": result.args,
            "value": result.return_value if result.status == "SUCCESSFUL" else None,
            "errors": [error.exception_class_path for error in result.errors],
        }
    return results


def resume(ids):
    """Act on the release's jobs as an operator and a website would. Return the ID that a duplicate gets."""
    operations.retry(Job.objects.filter(state="failed"))
    operations.run_now(ids["scheduled"])
    for key in ("waiting", "reminded"):
        django_pgqueue.send_answer(key, "yes")
    return int(tasks.echo_unique.enqueue("ready", "duplicate").id)


def lift_restrictions():
    operations.resume_queue("paused")
    operations.set_limit("shop.tasks.echo_daily", rate=Rate(100, per=cases.MOMENT))
