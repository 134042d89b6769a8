"""Jobs that use what only this queue has, beside plain ones that do the same."""

from django_pgqueue import task

from .models import Note


@task
def limited(text, key):
    """Do nothing; the key is that of its limit."""


@task(max_attempts=1)
def fail(text):
    """Fail for good."""
    raise ValueError("as it should")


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
    """Insert one row, in a job that is one transaction with its own end."""
    Note.objects.create(text=text)


@task
async def insert_async(text):
    """Insert one row from an async task."""
    await Note.objects.acreate(text=text)
