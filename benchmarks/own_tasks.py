"""Benchmark tasks that use django_pgqueue features, and plain equivalents for comparison."""

from django_pgqueue import task

from .models import Note


@task
def limited(text, key):
    """Do nothing. `key` selects the concurrency limit."""


@task(max_attempts=1)
def fail(text):
    """Fail permanently."""
    raise ValueError("Intentional failure")


@task
def insert(text):
    """Insert one row."""
    Note.objects.create(text=text)


@task(takes_context=True)
def insert_and_complete(context, text):
    """Insert one row in the transaction that ends the job."""
    with context.complete():
        Note.objects.create(text=text)


@task(transactional=True)
def insert_in_transaction(text):
    """Insert one row in a transactional task."""
    Note.objects.create(text=text)


@task
async def insert_async(text):
    """Insert one row from an async task."""
    await Note.objects.acreate(text=text)
