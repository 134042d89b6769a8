"""Fixtures for the tests of a running job."""

import pytest

from tests.support.jobs import claim_one, new_job
from tests.support.leases import build_job_context


@pytest.fixture
def context():
    """Return the context of a new job that worker A has claimed."""
    new_job()
    return build_job_context(claim_one("A"))
