"""Run a Hypothesis state machine on several database connections."""

import os
from typing import Any

from django.db import connection
from hypothesis import HealthCheck, Phase, settings
from hypothesis.stateful import run_state_machine_as_test

from tests.integration.property.connections import ConnectionThreads
from tests.support.tables import TABLES, empty_tables

CLEAN = "; ".join(f"DELETE FROM {table}" for table in TABLES if table.startswith("django_pgqueue"))
QUICK_EXAMPLES, NIGHTLY_EXAMPLES = 8, int(os.environ.get("PROPERTY_EXAMPLES", "36"))
STEPS = int(os.environ.get("PROPERTY_STEPS", "60"))


def run_state_machine(machine: Any, examples: int) -> None:
    """Run a state machine for the given number of examples. Setting PROPERTY_EXAMPLES randomizes nightly
    runs.
    """
    empty_tables(connection)  # each step reads all tables: a test before may have left their files large
    machine.pool = ConnectionThreads()
    try:
        _run(machine, examples)
    finally:
        machine.pool.close()


def _run(machine: Any, examples: int) -> None:
    randomize = examples == NIGHTLY_EXAMPLES and "PROPERTY_EXAMPLES" in os.environ
    run_state_machine_as_test(
        machine,
        settings=settings(
            max_examples=examples,
            stateful_step_count=STEPS,
            derandomize=not randomize,
            phases=list(Phase) if randomize else [Phase.generate],  # to shrink takes minutes
            print_blob=randomize,
            deadline=None,
            database=None,
            suppress_health_check=list(HealthCheck),
        ),
    )
