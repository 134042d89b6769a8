"""Tasks that serve as workflow steps, and a helper that lists the steps' states."""

from django_pgqueue import JobContext, task
from django_pgqueue.models import Job


@task(takes_context=True)
def add(context: JobContext, number: int) -> int:
    """Add a number to the sum of the prerequisites' results."""
    return number + sum(context.results)


@task(max_attempts=1)
def fail() -> None:
    """Fail."""
    raise ValueError("no")


def states() -> list[str]:
    return list(Job.objects.order_by("pk").values_list("state", flat=True))
