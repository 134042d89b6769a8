"""Helpers that make an insert fail, or drop the connection during a commit."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.db import connection, connections

from testproject.lab.proxy import Proxy, Trap
from testproject.lab.target import Target


@contextmanager
def inject_insert_conflicts(table: str, *, times: int, code: str = "40001") -> Iterator[None]:
    """Fail the first `times` inserts into a table with an SQLSTATE, by default a serialization failure."""
    with connection.cursor() as cursor:
        cursor.execute("CREATE SEQUENCE conflicts")
        cursor.execute(
            "CREATE FUNCTION conflict() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN"
            f" IF nextval('conflicts') <= {times} THEN RAISE 'a conflict' USING ERRCODE = '{code}'; END IF;"
            " RETURN NEW; END $$"
        )
        cursor.execute(
            f"CREATE TRIGGER conflict BEFORE INSERT ON {table} FOR EACH ROW EXECUTE FUNCTION conflict()"
        )
    try:
        yield
    finally:
        with connection.cursor() as cursor:
            cursor.execute("DROP FUNCTION conflict CASCADE")
            cursor.execute("DROP SEQUENCE conflicts")


@contextmanager
def disconnect_at_commit(*, at: str, marker: str = "UPDATE django_pgqueue_job") -> Iterator[Trap]:
    """Proxy this thread's connection and drop it at the COMMIT of a transaction whose SQL contains `marker`.

    With `at="request"`, the server never receives the COMMIT. With `at="reply"`, it commits, but the reply is
    lost.
    """
    connection.ensure_connection()
    parameters = {**connection.connection.info.get_parameters(), "dbname": connection.settings_dict["NAME"]}
    direct = connections["default"]
    with Proxy(Target(params=parameters)) as proxy:
        trap = proxy.set_trap(marker, at=at)
        drop_thread = threading.Thread(target=lambda: trap.caught.wait(60) and trap.drop(), daemon=True)
        drop_thread.start()
        proxied = connections["default"] = direct.copy()
        settings: dict[str, Any] = proxied.settings_dict
        options = {**settings["OPTIONS"], "sslmode": "disable", "gssencmode": "disable"}
        proxied.settings_dict = {**settings, "OPTIONS": options}
        proxied.settings_dict.update(HOST="127.0.0.1", PORT=proxy.target.params["port"])
        try:
            yield trap
        finally:
            connections["default"].close()
            connections["default"] = direct
            trap.caught.set()
            drop_thread.join()
