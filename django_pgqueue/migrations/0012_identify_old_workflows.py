"""Give a workflow ID to the workflows that were enqueued before there was one, so that they are pruned as a whole."""

from typing import Any

from django.db import migrations

from django_pgqueue.db.sql import fetch_all
from django_pgqueue.migrations._operations import PostgresSQL

# Only those workflows have dependent jobs without an ID. Steps that one of their jobs has returned bear that job's ID.
SELECT_LINKS = """
    SELECT p.job_id, COALESCE(need.workflow_id, p.depends_on_id) FROM django_pgqueue_prerequisite AS p
    JOIN django_pgqueue_job AS j ON j.id = p.job_id AND j.workflow_id IS NULL
    LEFT JOIN django_pgqueue_job AS need ON need.id = p.depends_on_id
"""
SET_WORKFLOW_IDS = """
    UPDATE django_pgqueue_job AS j SET workflow_id = new.workflow_id
    FROM unnest(%s::bigint[], %s::bigint[]) AS new (id, workflow_id) WHERE COALESCE(j.workflow_id, j.id) = new.id
"""


def identify_workflows(apps: Any, schema_editor: Any) -> None:
    using = schema_editor.connection.alias
    if schema_editor.connection.vendor != "postgresql":
        return
    earlier: dict[int, int] = {}  # An earlier job of the same workflow, for every job but the first.

    def find_first(pk: int) -> int:
        while pk in earlier:
            earlier[pk] = pk = earlier.get(earlier[pk], earlier[pk])
        return pk

    for link in fetch_all(SELECT_LINKS, None, using):
        first, other = sorted(map(find_first, link))
        if first != other:
            earlier[other] = first
    if ids := list(earlier):
        with schema_editor.connection.cursor() as cursor:
            cursor.execute(SET_WORKFLOW_IDS, [ids, [find_first(pk) for pk in ids]])


class Migration(migrations.Migration):
    dependencies = [("django_pgqueue", "0011_prerequisite_statistics")]

    operations = [
        PostgresSQL("SET LOCAL lock_timeout = '2s'", ""),
        migrations.RunPython(identify_workflows, migrations.RunPython.noop, atomic=False),
    ]
