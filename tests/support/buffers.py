"""Measure the cost of queries in shared buffers."""

from django.db import connection


def count_buffers(statements: list[str]) -> int:
    """Return the number of shared buffers that the queries access. Unlike timing, this is stable under load."""
    buffers = 0
    for statement in statements:
        if statement.lstrip().upper().startswith(("SELECT", "WITH")):
            with connection.cursor() as cursor:
                cursor.execute(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {statement.replace('%', '%%')}", [])
                (answer,) = cursor.fetchone()[0]
            plan = answer["Plan"]
            buffers += plan["Shared Hit Blocks"] + plan["Shared Read Blocks"]
    return buffers
