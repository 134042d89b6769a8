"""What a migration after a release must not do: workers of that release are at work while it runs, and after it."""

import re
from collections.abc import Iterator, Sequence

import pytest
from django.contrib.postgres.operations import (
    AddConstraintNotValid,
    AddIndexConcurrently,
    RemoveIndexConcurrently,
)
from django.db import NotSupportedError, connection, models
from django.db.migrations import (
    AddConstraint,
    AddField,
    AddIndex,
    AlterField,
    CreateModel,
    DeleteModel,
    Migration,
    RemoveField,
    RemoveIndex,
    RenameField,
    RunPython,
    SeparateDatabaseAndState,
)
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from django_pgqueue.migrations._operations import PostgresSQL

pytestmark = pytest.mark.django_db(transaction=True)  # for what refuses to run in one

# What a statement about a table with rows may not hold, and what to do instead.
UNSAFE_SQL_PATTERNS = {
    r"(?<!DROP )INDEX (?!CONCURRENTLY)": "builds an index while nobody can write: do it concurrently",
    r"DROP INDEX (?!CONCURRENTLY)": "lets all others wait for the slowest reader: do it concurrently",
    r"ADD CONSTRAINT \S+ UNIQUE": "builds an index while nobody can write: a unique index, concurrently",
    r"ADD CONSTRAINT \S+ (CHECK|FOREIGN)(?!.* NOT VALID)": "reads the whole table while nobody can write:"
    " AddConstraintNotValid, and ValidateConstraint in a migration of its own",
    r"ADD COLUMN .*( UNIQUE| REFERENCES )": "builds an index, or locks another table: a plain column first",
    r"ADD COLUMN .*( GENERATED |_uuid\(|clock_timestamp\(|random\()": "writes every row anew: a constant default",
    r"ADD COLUMN (?!.* DEFAULT ).* NOT NULL": "adds a column that old code leaves out: null=True or a db_default",
    r"DROP DEFAULT": "leaves old code without the default: a db_default",
    r"SET NOT NULL": "refuses what old code writes: leave it nullable",
    r"ALTER COLUMN \S+ TYPE ": "may write every row anew, and refuse what old code writes: a new column",
    r"RENAME |DROP TABLE ": "takes a name away that old code uses: a new one beside it",
}
CREATED = re.compile(r'CREATE TABLE "?(\w+)')
TOUCHED = re.compile(r'(?:ALTER TABLE| ON) "?(\w+)')
DROPPED = re.compile(r'DROP COLUMN "?(\w+)')


def find_violations(migration: Migration, before: ProjectState) -> list[str]:
    """Return what the migration must not do, by the SQL that Django makes of it; none of it is run.

    `before` is the project's state at its beginning. A column may go once its field has gone by a migration before.
    """
    found = [
        f"{operation.describe()}: cannot be reversed"
        for operation in all_operations(migration.operations)
        if not operation.reversible
    ]
    editor = connection.schema_editor(collect_sql=True, atomic=migration.atomic)
    try:
        with editor:
            migration.apply(before.clone(), editor, collect_sql=True)
    except NotSupportedError as error:  # something concurrent, in a transaction
        return [*found, str(error)]
    statements = [line for line in editor.collected_sql if not line.startswith("--")]
    new = {name for statement in statements for name in CREATED.findall(statement)}
    for statement in statements:
        if CREATED.match(statement) or new.intersection(TOUCHED.findall(statement)[:1]):
            continue
        found += [f"{statement} {reason}" for rule, reason in UNSAFE_SQL_PATTERNS.items() if re.search(rule, statement)]
        if get_columns(before).intersection(DROPPED.findall(statement)):
            found.append(
                f"{statement} takes a column away that old code uses: its field first, a release before"
            )
    return found


def all_operations(operations: Sequence[Operation]) -> Iterator[Operation]:
    for operation in operations:
        yield operation
        if isinstance(operation, SeparateDatabaseAndState):
            yield from all_operations(operation.database_operations)


def get_columns(state: ProjectState) -> set[str]:
    found = state.apps.get_app_config("django_pgqueue").get_models() if state.models else []
    return {field.column for model in found for field in model._meta.local_concrete_fields}


def test_every_migration_is_safe_for_running_workers() -> None:
    loader = MigrationLoader(None)
    names = sorted(name for app, name in loader.disk_migrations if app == "django_pgqueue")
    assert names[0] == "0001_initial"
    for name in names:
        before = loader.project_state(("django_pgqueue", name), at_end=False)
        assert find_violations(loader.get_migration("django_pgqueue", name), before) == [], name


# The rules themselves


def check_operations(*operations: Operation, atomic: bool = True) -> str:
    """Return those of a next migration with these operations, a line each."""
    migration = Migration("9999_next", "django_pgqueue")
    migration.operations, migration.atomic = list(operations), atomic
    return "\n".join(find_violations(migration, MigrationLoader(None).project_state()))


def get_param_id(param: Operation | str) -> str:
    return param if isinstance(param, str) else param.describe()


CHECK = models.CheckConstraint(name="new_check", condition=models.Q(attempts__gte=0))
INDEX = models.Index(fields=["backend"], name="new_index")
WITHOUT_PROGRESS = SeparateDatabaseAndState(state_operations=[RemoveField("job", "progress")])
NEW_TABLE = CreateModel(
    "New",
    [
        ("id", models.BigAutoField(primary_key=True)),
        ("job", models.ForeignKey("django_pgqueue.job", models.CASCADE)),
    ],
)


@pytest.mark.parametrize(
    "operation",
    [
        AddField("job", "new", models.IntegerField(null=True)),
        AddField("job", "new", models.IntegerField(db_default=0)),
        AlterField("job", "task", models.CharField("another label", max_length=500)),
        AddConstraintNotValid("job", CHECK),
        NEW_TABLE,
        WITHOUT_PROGRESS,
        PostgresSQL("ALTER TABLE django_pgqueue_job DROP COLUMN gone_from_the_models", PostgresSQL.noop),
    ],
    ids=get_param_id,
)
def test_backward_compatible_operation_is_allowed(operation: Operation) -> None:
    assert check_operations(operation) == ""


@pytest.mark.parametrize(
    "operation",
    [AddIndexConcurrently("job", INDEX), RemoveIndexConcurrently("job", "pgqueue_job_expires")],
    ids=get_param_id,
)
def test_concurrent_index_operations_require_non_atomic_migration(operation: Operation) -> None:
    assert check_operations(operation, atomic=False) == ""
    assert "set atomic = False" in check_operations(operation)


@pytest.mark.parametrize(
    ("operation", "reason"),
    [
        (AddIndex("job", INDEX), "builds an index"),
        (RemoveIndex("job", "pgqueue_job_expires"), "lets all others wait"),
        (AddField("job", "new", models.IntegerField(null=True, db_index=True)), "builds an index"),
        (AddField("job", "new", models.IntegerField(null=True, unique=True)), "builds an index"),
        (AddField("job", "new", models.IntegerField(default=0)), "without the default"),
        (AddConstraint("job", CHECK), "reads the whole table"),
        (AddConstraint("job", models.UniqueConstraint(fields=["task"], name="new")), "builds an index"),
        (RemoveField("job", "progress"), "takes a column away"),
        (RenameField("job", "progress", "advance"), "takes a name away"),
        (AlterField("job", "progress", models.JSONField(db_default={})), "refuses what old code writes"),
        (AlterField("job", "task", models.TextField()), "every row anew"),
        (DeleteModel("statsflush"), "takes a name away"),
        (RunPython(RunPython.noop), "cannot be reversed"),
        (SeparateDatabaseAndState([PostgresSQL("SELECT 1")]), "cannot be reversed"),
        (PostgresSQL("ALTER TABLE django_pgqueue_job ADD COLUMN new int NOT NULL", ""), "leaves out"),
        (
            PostgresSQL("ALTER TABLE django_pgqueue_job ADD COLUMN new float DEFAULT random()", ""),
            "every row anew",
        ),
    ],
    ids=get_param_id,
)
def test_unsafe_migration_operation_is_detected(operation: Operation, reason: str) -> None:
    assert re.search(reason, check_operations(operation))
