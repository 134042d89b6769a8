"""Replace the exit handlers that the forked children of a Celery project would inherit from the worker.

Celery's children run no `atexit` handlers, so a project's handler may delete something that all of them need. The
queue's children therefore run only the handlers that are registered after the fork, and the ones in this module.
"""

from __future__ import annotations

import atexit
import logging
import multiprocessing.util
import sys
import weakref

# The module and the function that return each global provider. The logs API has a provisional name in older versions.
OPENTELEMETRY_PROVIDERS = (
    (("opentelemetry.logs", "opentelemetry._logs"), "get_logger_provider"),
    (("opentelemetry.metrics",), "get_meter_provider"),
    (("opentelemetry.trace",), "get_tracer_provider"),
)


def replace_exit_handlers() -> None:
    """Forget this process's exit handlers, and register ones that flush its buffers. The last one runs first."""
    atexit._clear()
    for module_names, getter in OPENTELEMETRY_PROVIDERS:  # An unreachable collector can block until the kill.
        atexit.register(_flush_opentelemetry, module_names, getter)
    atexit.register(_flush_sentry)
    # The standard library registers these three only once, but they also serve the objects that a child creates.
    atexit.register(multiprocessing.util._exit_function)  # type: ignore[attr-defined]
    atexit.register(logging.shutdown)
    atexit.register(_run_finalizers)


def _run_finalizers() -> None:
    for finalizer in reversed(list(weakref.finalize._registry)):  # type: ignore[attr-defined]
        if finalizer.atexit:
            finalizer()


def _flush_opentelemetry(module_names: tuple[str, ...], getter: str) -> None:
    if module := next(filter(None, map(sys.modules.get, module_names)), None):
        provider = getattr(module, getter)()
        if hasattr(provider, "force_flush"):  # Only the SDK's providers have buffers.
            provider.force_flush()


def _flush_sentry() -> None:
    if sentry := sys.modules.get("sentry_sdk"):
        sentry.flush()
