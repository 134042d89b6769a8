"""Fixtures for tests that run commands in a new project."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.databases import create_scratch_database

from .project import Project


@pytest.fixture
def forks(request: pytest.FixtureRequest) -> bool:
    """Return whether the test's commands may start from the fork server."""
    return not request.node.get_closest_marker("startup")


@pytest.fixture(scope="session")
def migrated_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Yield the URL of a database with the queue's tables. Copying it is much faster than migrating."""
    with create_scratch_database() as url:
        Project(tmp_path_factory.mktemp("migrated"), url).manage("migrate", "django_pgqueue")
        yield url


@pytest.fixture
def project(tmp_path: Path, migrated_url: str, forks: bool) -> Iterator[Project]:
    """Yield a new project whose database has the queue's tables."""
    with create_scratch_database(copy_of=migrated_url) as url:
        yield Project(tmp_path, url, forks=forks)
