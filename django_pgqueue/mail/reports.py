"""Recognize the email that a log handler sends, and enqueue it apart from the transaction of the code that logs.

The email backend calls this. An error usually rolls that transaction back, and may be an outage of the database.
"""

import logging
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from traceback import walk_stack

from django.db import connections, transaction
from django.utils.log import AdminEmailHandler

from ..db.connections import in_application_transaction, in_test_transaction
from ..db.routing import use_database

ENQUEUE_TIMEOUT_SECONDS = 5.0
_HANDLER_FUNCTIONS = (logging.Handler.handle.__code__, AdminEmailHandler.emit.__code__)


def is_called_by_log_handler() -> bool:
    """Return whether a log handler is sending the current email. Nothing in the message itself shows that."""
    return any(frame.f_code in _HANDLER_FUNCTIONS for frame, _line in walk_stack(sys._getframe()))


def commit_independently(enqueue: Callable[[], None], using: str) -> bool:
    """Call `enqueue` in a transaction of its own, and return whether it has committed in time.

    A new thread has its own connection, may query while the caller runs an event loop, and can be abandoned if the
    database hangs. The threads share only the two events.
    """
    if in_test_transaction(connections[using]):  # A job from another connection would outlive the test.
        if not in_application_transaction(connections[using]):
            with suppress(Exception), transaction.atomic(using=using):
                enqueue()
                return True
        return False

    committed, abandoned = threading.Event(), threading.Event()

    def run() -> None:
        with suppress(Exception):
            try:
                with use_database(using), transaction.atomic(using=using):
                    transaction.on_commit(committed.set, using=using)
                    enqueue()
                    if abandoned.is_set():
                        transaction.set_rollback(True, using=using)
            finally:
                connections.close_all()

    thread = threading.Thread(target=run, name="pgqueue-report", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # The interpreter is exiting, or cannot start more threads.
        return False
    thread.join(ENQUEUE_TIMEOUT_SECONDS)
    abandoned.set()
    return committed.is_set()
