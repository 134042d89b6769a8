"""Work that passes between the versions while both are running. test_mixed_versions.py calls these steps.

Each version's worker serves a queue with the version's name.
"""

import django_pgqueue
from django_pgqueue import chain, operations
from django_pgqueue.models import Job, Schedule

from . import cases, tasks


def send(own_queue, other_queue):
    """Send every case to both workers, and begin the work that both share. Return two job IDs by name."""
    for queue in (own_queue, other_queue):
        cases.send_all(f"{own_queue} to {queue}", queue)
    add_here, add_there = (tasks.add.using(queue_name=queue) for queue in (own_queue, other_queue))
    collect = tasks.collect.using(queue_name=own_queue)
    chain(add_here.s(1), add_there.s(10), collect.s(f"{own_queue}/alternating")).enqueue()
    late = tasks.return_after_complete.using(queue_name=other_queue).s(7)
    chain(late, collect.s(f"{own_queue}/late")).enqueue()
    return {
        "payment": int(tasks.pay.using(queue_name=own_queue).enqueue(f"{own_queue}/payment", "retry").id),
        "unique": int(tasks.echo_unique.using(queue_name="unserved").enqueue("shared", own_queue).id),
    }


def take_over(job_id, queue):
    """Have the worker of `queue` make the next attempt of a job that is waiting for its retry."""
    operations.move(job_id, queue=queue)
    operations.run_now(job_id)


def create_schedule():
    Schedule.objects.create(
        name="frequent",
        task="shop.tasks.report_occurrence",
        arguments={"args": ["frequent"], "kwargs": {}},
        rule="every 1 seconds",
        queue="ticks",
    )


def ask(queue, timeouts_by_key):
    wait = tasks.wait_for_answer.using(queue_name=queue)
    return {key: int(wait.enqueue(key, *timeouts).id) for key, timeouts in timeouts_by_key.items()}


def require_answer(queue, key):
    return int(tasks.require_answer.using(queue_name=queue).enqueue(key).id)


def move_all(queue):
    operations.move(Job.objects.all(), queue=queue)


def retry(job_id, queue):
    Job.objects.filter(pk=job_id).update(queue=queue)
    operations.retry(job_id)


def answer(*keys):
    for key in keys:
        django_pgqueue.send_answer(key, "yes")
