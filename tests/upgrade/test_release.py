"""Tests that the other upgrade tests really get the released code."""

import subprocess
from pathlib import Path

import pytest

from testproject.lab.processes import Children
from tests.support.release import RELEASED_MIGRATIONS, ReleaseUnavailable, export_release, hash_migrations

from .deployment import Version, deploy_release

pytestmark = pytest.mark.upgrade


def test_every_migration_of_the_release_is_listed_as_released(release_root: Path) -> None:
    assert hash_migrations(release_root).keys() == RELEASED_MIGRATIONS.keys()


SCHEMA = """
    SELECT concat_ws(' ', table_name, ordinal_position, column_name, udt_name, character_maximum_length, is_nullable,
                     column_default) AS item
    FROM information_schema.columns WHERE starts_with(table_name, 'django_pgqueue_')
    UNION ALL SELECT indexdef FROM pg_indexes WHERE starts_with(tablename, 'django_pgqueue_')
    UNION ALL SELECT conname || pg_get_constraintdef(oid) FROM pg_constraint
        WHERE starts_with(conrelid::regclass::text, 'django_pgqueue_')
    UNION ALL SELECT concat(relname, reloptions) FROM pg_class WHERE starts_with(relname, 'django_pgqueue_')
    ORDER BY 1
"""


def test_released_migrations_still_produce_the_released_schema(release_root: Path, tmp_path: Path) -> None:
    with deploy_release(release_root, tmp_path) as site:
        released = site.harness.sql(SCHEMA)
        site.new.migrate("django_pgqueue", "zero")
        assert site.harness.sql(SCHEMA) == []
        site.new.migrate("django_pgqueue", max(RELEASED_MIGRATIONS))
        assert site.harness.sql(SCHEMA) == released


def test_repository_without_the_commit_gets_advice(tmp_path: Path) -> None:
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    with pytest.raises(ReleaseUnavailable, match="git fetch --unshallow"):
        export_release(tmp_path, repository=tmp_path)


def test_missing_git_gets_advice(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ReleaseUnavailable, match="Install Git"):
        export_release(tmp_path)


def test_site_refuses_to_fall_back_to_the_installed_package(tmp_path: Path) -> None:
    version = Version("old", package_root=tmp_path, database_url="", children=Children(tmp_path))
    with pytest.raises(AssertionError, match="Expected the package in|No module named 'django_pgqueue'"):
        version.migrate()
