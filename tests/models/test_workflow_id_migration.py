"""The migration that gives old workflows their IDs runs beside workers."""

from importlib import import_module
from typing import Any

import pytest
from django.db import OperationalError, connection
from django.db.migrations.loader import MigrationLoader

from django_pgqueue import chain, get_workflow, group
from django_pgqueue.models import Job
from tests.maintenance.test_prune_workflows import enqueue_without_id
from tests.policies.workflow_steps import add
from tests.support.concurrency import session
from tests.support.pruning import DAY, insert_finished_jobs

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

NAME = "0012_identify_old_workflows"


def migrate() -> None:
    loader = MigrationLoader(None)
    migration = loader.get_migration("django_pgqueue", NAME)
    with connection.schema_editor(atomic=migration.atomic) as editor:
        migration.apply(loader.project_state(("django_pgqueue", NAME), at_end=False), editor)


def test_locked_job_undoes_only_its_batch_and_a_second_run_continues(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(import_module(f"django_pgqueue.migrations.{NAME}"), "BATCH_SIZE", 1, raising=False)
    first, second = (enqueue_without_id(group(add.s(1), add.s(1)).then(add.s(1))) for _ in range(2))
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [second[1]])
        with pytest.raises(OperationalError, match="lock timeout"):
            migrate()
    assert (
        list(Job.objects.exclude(workflow_id=None).order_by("pk").values_list("pk", flat=True)) == first[1:]
    )
    migrate()
    assert [get_workflow(ids[0]).counts.total() for ids in (first, second)] == [3, 3]


@pytest.mark.nightly
def test_statement_that_holds_locks_reads_no_other_jobs() -> None:
    insert_finished_jobs("done", DAY, 20_000)
    enqueue_without_id(chain(add.s(1), add.s(1)))
    connection.cursor().execute("ANALYZE django_pgqueue_job")
    plans: list[str] = []

    def explain(execute: Any, sql: str, params: Any, many: bool, context: Any) -> Any:
        if "UPDATE django_pgqueue_job" in sql:
            execute(f"EXPLAIN {sql}", params, many, context)
            plans.extend(line for (line,) in context["cursor"].fetchall())
        return execute(sql, params, many, context)

    with connection.execute_wrapper(explain):
        migrate()
    assert "Update on" in str(plans) and "Seq Scan on django_pgqueue_job" not in str(plans)
