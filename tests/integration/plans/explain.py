"""EXPLAIN of exactly the statements that the package sends, in transactions that are rolled back."""

import json
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from django.db import connections, transaction
from psycopg.sql import Literal


class PlanCaptured(Exception):
    """Raised to return a plan and abort the caller before it reads the statement's rows."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan


@dataclass(frozen=True)
class Plan:
    """The output of EXPLAIN (ANALYZE, BUFFERS, WAL) for one statement."""

    root: dict[str, Any]

    @property
    def buffers(self) -> int:
        """Shared buffers touched, found in memory or not."""
        return self.root["Shared Hit Blocks"] + self.root["Shared Read Blocks"]

    @property
    def wal_bytes(self) -> int:
        """The number of WAL bytes that the statement wrote."""
        return self.root["WAL Bytes"]

    @property
    def rows(self) -> float:
        return self.root["Actual Rows"]

    @property
    def indexes(self) -> set[str]:
        return {node["Index Name"] for node in self.nodes() if "Index Name" in node}

    @property
    def conditions(self) -> str:
        """The index conditions of all plan nodes, as text."""
        return " ".join(node.get("Index Cond", "") for node in self.nodes())

    @property
    def scans_the_table(self) -> bool:
        return any(node["Node Type"] == "Seq Scan" for node in self.nodes())

    def nodes(self) -> Iterator[dict[str, Any]]:
        waiting = [self.root]
        while waiting:
            node = waiting.pop()
            yield node
            waiting += node.get("Plans", [])

    def __str__(self) -> str:
        return json.dumps(self.root, indent=1)


def explain(work: Callable[[], Any], *, using: str, prepared: bool = False) -> Plan:
    """Return the plan of the first data query that `work` executes, and roll it back.

    The first run also reads the catalog, and any run may happen to split an index page or extend the table.
    The result is therefore the cheaper of the next two runs. With `prepared`, return the generic plan that a
    worker's prepared statement uses.
    """
    _explain_once(work, using, prepared)
    return min((_explain_once(work, using, prepared) for _ in range(2)), key=lambda plan: plan.buffers)


def explain_all(work: Callable[[], Any], *, using: str, prepared: bool = False) -> list[tuple[str, Plan]]:
    """Run `work` in a transaction that is rolled back, and return the queue's statements with their plans.

    Each plan is the cheaper of two runs, because a connection's first run also reads the catalog.
    """
    plans = []

    def explain_and_roll_back(execute: Any, statement: str, params: Any, context: dict[str, Any]) -> Plan:
        execute("SAVEPOINT explaining", None, False, context)
        if prepared and params:
            statement, params = _prepare_statement(execute, statement, params, context), None
        else:
            execute(f"SET LOCAL enable_seqscan = {not prepared}", None, False, context)
        plan = _run_explain(execute, statement, params, context)
        execute("ROLLBACK TO SAVEPOINT explaining", None, False, context)
        return plan

    def capture_plan(execute: Any, statement: str, params: Any, many: bool, context: dict[str, Any]) -> Any:
        has_plan = not statement.lstrip().startswith(("LOCK TABLE", "COPY", "SET CONSTRAINTS"))
        if "django_pgqueue_" in statement and has_plan:
            runs = [explain_and_roll_back(execute, statement, params, context) for _ in range(2)]
            plans.append((statement, min(runs, key=lambda plan: plan.buffers)))
        return execute(statement, params, many, context)

    with transaction.atomic(using=using), connections[using].execute_wrapper(capture_plan):
        work()
        transaction.set_rollback(True, using=using)
    return plans


def _prepare_statement(execute: Any, statement: str, params: Any, context: dict[str, Any]) -> str:
    """PREPARE a statement as psycopg does, and return the EXECUTE with the values of this run."""
    if not isinstance(params, dict):
        params = {f"p{number}": value for number, value in enumerate(params)}
        statement %= tuple(f"%({name})s" for name in params)
    names = list(dict.fromkeys(re.findall(r"%\((\w+)\)s", statement)))
    numbered = re.sub(r"%\((\w+)\)s", lambda match: f"${names.index(match[1]) + 1}", statement)
    execute(
        "SET LOCAL plan_cache_mode = force_generic_plan; SET LOCAL enable_seqscan = off", None, False, context
    )
    execute(f"DEALLOCATE ALL; PREPARE kept AS {numbered}", None, False, context)
    values = ", ".join(Literal(params[name]).as_string(context["cursor"].cursor) for name in names)
    return f"EXECUTE kept ({values})"


def _run_explain(execute: Any, statement: str, params: Any, context: dict[str, Any]) -> Plan:
    execute(f"EXPLAIN (ANALYZE, BUFFERS, WAL, FORMAT JSON) {statement}", params, False, context)
    (answer,) = context["cursor"].fetchone()
    return Plan(answer[0]["Plan"])


def _explain_once(work: Callable[[], Any], using: str, prepared: bool) -> Plan:
    def capture_plan(execute: Any, statement: str, params: Any, many: bool, context: dict[str, Any]) -> Any:
        if statement.lstrip().startswith(
            (
                "SAVEPOINT",
                "RELEASE",
                "ROLLBACK",
                "LOCK TABLE",
                "SHOW",
                "SELECT set_config",
                "SELECT current_setting",
            )
        ):
            return execute(statement, params, many, context)
        if prepared:
            statement, params = _prepare_statement(execute, statement, params, context), None
        raise PlanCaptured(_run_explain(execute, statement, params, context))

    try:
        with transaction.atomic(using=using), connections[using].execute_wrapper(capture_plan):
            work()
    except PlanCaptured as explained:
        return explained.plan
    raise AssertionError("no statement was sent")
