"""A helper that searches the list of jobs."""

from django.test import Client

from tests.admin.paths import JOBS


def search_jobs(client: Client, term: str, **filters: str) -> list[int]:
    """Return the IDs of the jobs that a search lists."""
    return [job.pk for job in client.get(JOBS, {"q": term, **filters}).context["cl"].result_list]
