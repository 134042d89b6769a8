"""A task that records its calls, for the tests of ImmediateBackend."""

from django_pgqueue import task

RUNS: list[object] = []


@task
def run(what: object = None) -> object:
    RUNS.append(what)
    return what
