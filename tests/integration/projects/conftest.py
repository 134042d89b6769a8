"""Fixtures for tests that run commands in a new project."""

from pathlib import Path

import pytest

from .project import Project


@pytest.fixture
def project(tmp_path: Path, scratch: str) -> Project:
    """Return a new project with an empty database."""
    return Project(tmp_path, scratch)


@pytest.fixture
def site(project: Project) -> Project:
    """Return a migrated project."""
    project.manage("migrate", "django_pgqueue")
    return project
