"""A thread that manages its connections as a worker's job thread does."""

import threading
from collections.abc import Callable
from datetime import timedelta
from typing import Any

from django.db import connections
from django.db.backends.signals import connection_created

from django_pgqueue.db.sessions import CURRENT_TRACKER, ConnectionTracker, configure_worker_connections
from django_pgqueue.testing.frozen_time import follow_mocked_time
from django_pgqueue.worker.isolation.connections import ConnectionCleaner


def run_on_job_thread(*jobs: Callable[[], Any], reuse: bool = True) -> list[Any]:
    """Run the functions in order on a simulated job thread and return their results."""
    results: list[Any] = []
    errors: list[BaseException] = []

    def body() -> None:
        sessions = ConnectionTracker()
        CURRENT_TRACKER.set(sessions)
        cleaner = ConnectionCleaner(name="pgqueue w job 0", sessions=sessions, reuse=reuse)
        try:
            for job in jobs:
                results.append(job())
                cleaner.clean_up_after_job()
        except BaseException as error:
            errors.append(error)
        finally:
            cleaner.close()

    # A real worker lacks this receiver, which would make the slot repeat the setup after every reset.
    connection_created.disconnect(follow_mocked_time)
    try:
        with configure_worker_connections(lease=timedelta(seconds=30), name="pgqueue w job", slots=2):
            thread = threading.Thread(target=body)
            thread.start()
            thread.join(60)
    finally:
        connection_created.connect(follow_mocked_time)
    connections.create_connection("default").close_pool()
    if errors:
        raise errors[0]
    return results
