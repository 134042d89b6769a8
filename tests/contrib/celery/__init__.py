"""Tests of Celery on the queue. They run `mysite` in subprocesses, because the app changes global state."""
