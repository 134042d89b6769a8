"""Middleware for the queue's attempts, which a test adds to the worker's settings."""

from contextlib import suppress

from django.db import transaction

from django_pgqueue import Middleware


class SuppressErrors(Middleware):
    def wrap_attempt(self, attempt):
        return suppress(Exception)


class Atomic(Middleware):
    def wrap_attempt(self, attempt):
        return transaction.atomic()
