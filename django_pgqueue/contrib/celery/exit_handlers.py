"""Replace the exit handlers that the forked children of a Celery project would inherit from the worker.

Celery's children run no `atexit` handlers, so a project's handler may delete something that all of them need. The
queue's children therefore run only the handlers that are registered after the fork, and the ones in this module.
"""

import atexit
import logging
import multiprocessing.util
import weakref

from ...worker.process.telemetry import FLUSH_FUNCTIONS


def replace_exit_handlers() -> None:
    """Forget this process's exit handlers, and register ones that flush its buffers. The last one runs first."""
    atexit._clear()
    for flush in reversed(FLUSH_FUNCTIONS):
        atexit.register(flush)
    # The standard library registers these three only once, but they also serve the objects that a child creates.
    atexit.register(multiprocessing.util._exit_function)  # type: ignore[attr-defined]
    atexit.register(logging.shutdown)
    atexit.register(_run_finalizers)


def _run_finalizers() -> None:
    for finalizer in reversed(list(weakref.finalize._registry)):  # type: ignore[attr-defined]
        if finalizer.atexit:
            finalizer()
