"""The tasks for the libraries that implement `django.tasks`."""

from django.tasks import task

from . import jobs


@task
def insert_note(text):
    jobs.insert_note(text)


@task
def edit_note(text):
    jobs.edit_note(text)


@task
def record_start(enqueued_at):
    jobs.record_time(enqueued_at)
