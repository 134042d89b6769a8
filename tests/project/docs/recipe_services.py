"""The functions that the recipes leave to the reader. Only the workers of test_recipes_in_workers.py import them.

To let a test send a signal at an exact point, a job pauses after a statement or service call that contains the text in
PAUSE_AT. PAUSE_COUNT says at which of those, and the gate that is named after the process ID ends the pause.
"""

import asyncio
import itertools
import os

from django.db.backends.signals import connection_created
from django.dispatch import receiver

from tests.integration.processes.notes import FILES, note, wait_for_gate

__all__ = ["call_model"]

match_numbers = itertools.count(1)


def pause_if_requested(step):
    text = os.environ.get("PAUSE_AT")
    if text and text in step and next(match_numbers) == int(os.environ["PAUSE_COUNT"]):
        note(f"paused {os.getpid()}")
        wait_for_gate(str(os.getpid()))


def pause_after_statement(execute, sql, params, many, context):
    result = execute(sql, params, many, context)
    pause_if_requested(str(sql))
    return result


@receiver(connection_created)
def watch_statements(connection, **kwargs):
    if pause_after_statement not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, pause_after_statement)


async def call_model(text):
    note("called", text=text)
    while not (FILES / "gate-answer").exists():
        await asyncio.sleep(0.2)
    return text.upper()
