"""Tasks that continue after their `complete()` block."""

import os
from datetime import timedelta

from asgiref.sync import sync_to_async
from django.db import connection

from django_pgqueue import group, task

from .notes import note, wait_for_gate
from .workflow_tasks import collect, member


@task(takes_context=True)
def continue_after_block(context, action):
    with context.complete():
        pass
    note("committed", job=context.job_id)
    if action == "quick":
        return context.job_id
    wait_for_gate("resume")
    if action == "none":
        return None
    if action == "crash":
        os._exit(3)
    return group(member.s(1), member.s(2)).then(member.s(3)) if action == "workflow" else 7


@task(takes_context=True)
async def acontinue_after_block(context, action):
    return await sync_to_async(continue_after_block.func)(context, action)


@task(takes_context=True, timeout=timedelta(seconds=1))
def time_out_after_block(context):
    with context.complete():
        pass
    wait_for_gate("never")


@task(takes_context=True, timeout=timedelta(seconds=1), timeout_grace=timedelta(seconds=0.1))
def return_over_a_hanging_connection(context):
    with context.complete():
        pass
    connection.execute_wrappers.append(lambda *args: wait_for_gate("never"))
    return 7


def enqueue_chain(step):
    """Return the results of a chain in which `collect` follows the step."""
    return step.then(collect.using(max_attempts=1).s()).enqueue()
