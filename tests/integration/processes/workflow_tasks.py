"""Tasks that are workflow steps or that enqueue workflows."""

from django_pgqueue import JobContext, chain, group, task
from django_pgqueue.tasks.workflows import Workflow

from .notes import note, wait_for_gate


@task
def member(number: int) -> int:
    """Return the number."""
    return number


@task(takes_context=True)
def hang_first(context: JobContext) -> str:
    """Never return in the first generation."""
    note("started", job=context.job_id, generation=context.generation)
    if context.generation == 1:
        wait_for_gate("never")
    return "second"


@task(takes_context=True)
def collect(context: JobContext, flow: int = 0) -> int:
    """Record the results of the previous steps and return their count."""
    note("collected", job=context.job_id, flow=flow, results=context.results)
    return len(context.results)


@task
def enqueue_wide(width: int) -> None:
    """Enqueue a workflow that fans out from one job to `width` jobs and back in to one."""
    chain(member.s(-1), group(*(member.s(number) for number in range(width))), collect.s()).enqueue()


@task
def enqueue_many(flows: int) -> None:
    """Enqueue many small groups."""
    for flow in range(flows):
        group(*(member.s(number) for number in range(3))).then(collect.s(flow)).enqueue()


@task
def enqueue_hanging() -> None:
    """Enqueue a group of which one member hangs."""
    group(member.s(1), hang_first.s()).then(collect.s()).enqueue()


@task(takes_context=True)
def crawl(context: JobContext, url: str) -> Workflow:
    """Return two subpages, down to the fourth level. The first attempt of one page waits for a gate."""
    if url == "ra" and context.generation == 1:
        note("hanging")
        wait_for_gate("resume")
    return group(crawl.s(url + name) for name in "ab" if len(url) < 4)


@task
def start_crawl() -> Workflow:
    """Return a workflow that collects the results of a crawl."""
    return crawl.s("r").then(collect.s())


@task(max_attempts=1)
def hang() -> None:
    """Wait for a gate, in the job's only attempt."""
    note("hanging")
    wait_for_gate("resume")


@task
def enqueue_compensated() -> None:
    """Enqueue a workflow with a job that fails if its worker is lost."""
    first = member.s(1)
    group(first, hang.s().after(first)).then(member.s(2)).enqueue(on_failure=collect.s(-1))
