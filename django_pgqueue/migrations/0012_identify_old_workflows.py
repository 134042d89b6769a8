"""Give a workflow ID to the workflows that were enqueued before there was one, so that they are pruned as a whole.

Workers may be running. Each transaction changes whole workflows, so the migration can be repeated after a lock timeout.
"""

from typing import Any

from django.db import migrations, transaction

from django_pgqueue.db.sql import fetch_all

BATCH_SIZE = 1000

# Only those workflows have dependent jobs without an ID. Steps that one of their jobs has returned bear that job's ID.
SELECT_LINKS = """
    SELECT p.job_id, COALESCE(need.workflow_id, p.depends_on_id) FROM django_pgqueue_prerequisite AS p
    JOIN django_pgqueue_job AS j ON j.id = p.job_id AND j.workflow_id IS NULL
    LEFT JOIN django_pgqueue_job AS need ON need.id = p.depends_on_id
"""
# Uses the primary key and pgqueue_job_workflow. BETWEEN and OFFSET 0 force one index scan for each row.
SET_WORKFLOW_IDS = """
    WITH step AS (
        SELECT member.id, new.workflow_id FROM unnest(%s::bigint[], %s::bigint[]) AS new (id, workflow_id)
        CROSS JOIN LATERAL (
            SELECT new.id UNION ALL
            SELECT id FROM django_pgqueue_job WHERE workflow_id BETWEEN new.id AND new.id OFFSET 0) AS member
    )
    UPDATE django_pgqueue_job AS j SET workflow_id = step.workflow_id
    FROM step WHERE j.id = ANY (ARRAY(SELECT id FROM step)) AND j.id = step.id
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
    pending = sorted(earlier, key=find_first, reverse=True)
    while pending:
        ids = [pending.pop()]
        while pending and (len(ids) < BATCH_SIZE or find_first(pending[-1]) == find_first(ids[-1])):
            ids.append(pending.pop())
        with transaction.atomic(using=using), schema_editor.connection.cursor() as cursor:
            cursor.execute("SELECT set_config('lock_timeout', '2s', true), set_config('jit', 'off', true)")
            cursor.execute(SET_WORKFLOW_IDS, [ids, [find_first(pk) for pk in ids]])


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("django_pgqueue", "0011_prerequisite_statistics")]

    operations = [migrations.RunPython(identify_workflows, migrations.RunPython.noop)]
