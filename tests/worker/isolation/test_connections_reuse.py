"""Tests that reused connections are reset between jobs and keep their configured settings."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from fractions import Fraction
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import psycopg
import pytest
from django.db import OperationalError, close_old_connections, connection, connections, transaction
from django.db.backends.signals import connection_created
from psycopg import sql
from psycopg.adapt import Dumper
from psycopg.rows import dict_row
from psycopg.types.numeric import FloatLoader

from django_pgqueue.db.connections import borrow_connection, use_dedicated_connection
from django_pgqueue.db.driver import execute_raw
from django_pgqueue.db.notify import notify_cancellation
from django_pgqueue.db.session_state import Session, SessionLost, get_session
from django_pgqueue.worker.attempt.connect_failures import _try_to_connect
from django_pgqueue.worker.isolation import connections as slot_connections
from testproject.shop.models import Order
from tests.support.job_thread import run_on_job_thread

pytestmark = [pytest.mark.compat, pytest.mark.django_db(transaction=True)]

Job = Callable[[], Any]
READ_ONLY = "-c default_transaction_read_only=on"


@pytest.fixture(params=["kept", "pooled"])
def reuse_mode(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Reuse connections on default settings, or through Django's pool."""
    configured = connections.settings["default"]
    if request.param == "kept":
        monkeypatch.setitem(configured, "CONN_MAX_AGE", 0)
    else:
        connection.close()  # It does not belong to the pool.
        pool = {"min_size": 1, "max_size": 1}
        monkeypatch.setitem(configured, "OPTIONS", {**configured["OPTIONS"], "pool": pool})
    return str(request.param)


@pytest.fixture
def persistent_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    """Enable persistent connections with CONN_MAX_AGE=None."""
    monkeypatch.setitem(connections.settings["default"], "CONN_MAX_AGE", None)


def fetch_all(statement: str) -> list[tuple[Any, ...]]:
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchall()


def get_backend_pid() -> int:
    return int(fetch_all("SELECT pg_backend_pid()")[0][0])


STATE = """
    SELECT current_setting('search_path'), coalesce(current_setting('app.tenant', true), ''),
        current_setting('TimeZone'), current_user::text, session_user::text, current_setting('application_name'),
        current_setting('client_connection_check_interval'), current_setting('default_transaction_isolation'),
        current_setting('client_encoding'), to_regclass('pg_temp.left_behind')::text,
        (SELECT count(*) FROM pg_prepared_statements WHERE name <> 'pgqueue_reset'),
        (SELECT count(*) FROM pg_cursors WHERE is_holdable),
        (SELECT count(*) FROM pg_listening_channels()),
        (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid())
"""


def get_session_state() -> tuple[Any, ...]:
    return fetch_all(STATE)[0]


def django(statement: Any) -> Job:
    def job() -> None:
        with connection.cursor() as cursor:
            cursor.execute(statement)

    return job


def make_psycopg_job(statement: str) -> Job:
    def job() -> None:
        connection.ensure_connection()
        with connection.connection.cursor() as cursor:
            cursor.execute(statement)

    return job


FUNCTION = "SELECT set_config('search_path', 'elsewhere', false), set_config('app.tenant', 'acme', false)"
STATE_CHANGES: dict[str, Job] = {
    "plain": django("SET search_path TO elsewhere"),
    "composable": django(sql.SQL("SET search_path TO {}").format(sql.Identifier("elsewhere"))),
    "bytes": django(b"SET search_path TO elsewhere"),
    "DO": django("DO $$ BEGIN PERFORM set_config('app.tenant', 'acme', false); END $$"),
    "a function": django(
        "CREATE FUNCTION pg_temp.choose() RETURNS void LANGUAGE sql AS"
        f" $$ {FUNCTION}; SELECT $$; SELECT pg_temp.choose()"
    ),
    "raw cursor": make_psycopg_job("SET search_path TO elsewhere"),
    "kept psycopg connection": lambda: (connection.connection or connection.cursor().connection).execute(
        FUNCTION
    ),
    "time zone": make_psycopg_job("SET TIME ZONE 'Asia/Tokyo'"),
    "isolation": make_psycopg_job("SET default_transaction_isolation TO serializable"),
    "encoding": make_psycopg_job("SET client_encoding TO latin1"),
    "name": make_psycopg_job("SET application_name TO 'somebody else'"),
    "guard": make_psycopg_job("SET client_connection_check_interval TO 0"),
    "temporary table": make_psycopg_job("CREATE TEMP TABLE left_behind AS SELECT 1 AS one"),
    "temporary table by SELECT": make_psycopg_job("SELECT 1 AS one INTO TEMP left_behind"),
    "advisory lock": make_psycopg_job("SELECT pg_advisory_lock(77)"),
    "LISTEN": make_psycopg_job("LISTEN something"),
    "prepared": make_psycopg_job("PREPARE own AS SELECT 1"),
    "cursor WITH HOLD": make_psycopg_job("DECLARE own CURSOR WITH HOLD FOR SELECT 1"),
    "role": make_psycopg_job("SET ROLE pg_monitor"),
    "session authorization": make_psycopg_job("SET SESSION AUTHORIZATION pg_monitor"),
}


@pytest.mark.parametrize("way", STATE_CHANGES)
def test_session_state_does_not_reach_next_job(reuse_mode: str, way: str) -> None:
    before, _, after, first, last = run_on_job_thread(
        get_session_state, STATE_CHANGES[way], get_session_state, get_backend_pid, get_backend_pid
    )
    assert after == before
    assert first == last


def test_unread_notification_does_not_reach_next_job(reuse_mode: str) -> None:
    """One notification is already buffered by psycopg, and another arrives during the reset."""

    def listen() -> None:
        make_psycopg_job("LISTEN something")()
        make_psycopg_job("NOTIFY something, 'read with a reply'")()
        with psycopg.connect(**{**connection.get_connection_params(), "cursor_factory": None}) as other:
            other.execute("NOTIFY something, 'not read at all'")

    def read_state() -> list[Any]:
        make_psycopg_job("LISTEN something")()
        return list(connection.connection.notifies(timeout=0.1))

    assert run_on_job_thread(listen, read_state)[1] == []


def test_session_state_is_reset_behind_pooler(persistent_connections: None) -> None:
    """The server connection is shared, so the worker does not set client_connection_check_interval."""
    with mock.patch.object(psycopg.ConnectionInfo, "backend_pid", 1):
        before, *_, after = run_on_job_thread(get_session_state, *STATE_CHANGES.values(), get_session_state)
    assert after == before
    assert before[6] == "0"


NAME_CUSTOM_SETTING = ("DO", "a function", "kept psycopg connection")


def test_connection_is_reused_after_every_kind_of_state_change(reuse_mode: str) -> None:
    ways = [
        job for way, job in STATE_CHANGES.items() if reuse_mode == "pooled" or way not in NAME_CUSTOM_SETTING
    ]
    processes = run_on_job_thread(*(job for way in ways for job in (way, get_backend_pid)))[1::2]
    assert len(set(processes)) == 1


@pytest.fixture
def hidden_changes() -> Iterator[None]:
    """Create a function that changes the session, and a trigger that calls it for each new order."""
    django(
        f"""
        CREATE FUNCTION choose() RETURNS int LANGUAGE sql AS $$
            SELECT set_config('app.tenant', 'acme', false), set_config('TimeZone', 'Asia/Tokyo', false),
                pg_advisory_lock(77); SELECT 1 $$;
        CREATE FUNCTION on_order() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM choose(); RETURN NEW; END';
        CREATE TRIGGER on_order BEFORE INSERT ON {Order._meta.db_table} FOR EACH ROW EXECUTE FUNCTION on_order()
        """
    )()
    yield
    django("DROP FUNCTION choose, on_order CASCADE")()


def use_own_cursor() -> None:
    if connection.connection is None:
        connection.ensure_connection()
    psycopg.ClientCursor(connection.connection).execute("SELECT choose()")


HIDDEN_CHANGES: dict[str, Job] = {
    "function": django('SELECT choose() FROM "generate_series"(1, 1)'),
    "trigger": lambda: Order.objects.create(number="1", amount=1),
    "own cursor": use_own_cursor,
    "own cursor after the worker's query": lambda: (run_workers_query(), use_own_cursor()),
}


@pytest.mark.parametrize("way", HIDDEN_CHANGES)
def test_change_that_no_statement_shows_does_not_reach_next_job(
    hidden_changes: None, reuse_mode: str, way: str
) -> None:
    def read_state() -> tuple[Any, ...]:
        return *get_session_state(), get_backend_pid()

    before, _, after = run_on_job_thread(read_state, HIDDEN_CHANGES[way], read_state)
    assert after == before


@pytest.mark.parametrize(("max_age", "expected"), [(0, None), (None, "")])
def test_custom_setting_is_undefined_in_next_job_unless_connections_are_persistent(
    monkeypatch: pytest.MonkeyPatch, max_age: int | None, expected: str | None
) -> None:
    monkeypatch.setitem(connections.settings["default"], "CONN_MAX_AGE", max_age)
    set_tenant = transaction.atomic(django("SET LOCAL app.tenant = 'acme'"))
    _, rows = run_on_job_thread(set_tenant, lambda: fetch_all("SELECT current_setting('app.tenant', true)"))
    assert rows == [(expected,)]


@pytest.mark.parametrize("in_receiver", [False, True])
def test_composed_statement_can_use_an_adapter_of_its_connection(in_receiver: bool) -> None:
    class FractionDumper(Dumper):
        def dump(self, obj: Fraction) -> bytes:
            return str(obj).encode()

    rows: list[tuple[Any, ...]] = []

    def select(**kwargs: object) -> None:
        connection.ensure_connection()
        connection.connection.adapters.register_dumper(Fraction, FractionDumper)
        with connection.cursor() as cursor:
            cursor.execute(sql.SQL("SELECT {}").format(Fraction(1, 2)))
            rows.extend(cursor.fetchall())

    with on_connection(select) if in_receiver else nullcontext():
        run_on_job_thread(Order.objects.exists if in_receiver else select)
    assert rows == [("1/2",)]


def test_check_before_a_last_attempt_keeps_the_session_of_an_earlier_job() -> None:
    """While the server is full, the task could not open another one."""

    def check_and_query() -> int:
        assert _try_to_connect("default", keep=False) is None
        return get_backend_pid()

    first, second = run_on_job_thread(get_backend_pid, check_and_query)
    assert first == second


@pytest.mark.parametrize("is_seen", [False, True])
def test_reset_keeps_only_the_workers_prepared_statements(is_seen: bool) -> None:
    def prepare() -> None:
        connection.ensure_connection()
        statements = 'PREPARE pgqueue_start AS SELECT 1; PREPARE "my öwn" AS SELECT 1'
        execute_raw(connection.connection, statements.encode())
        connection.connection.pgconn.prepare(b"by_protocol", b"SELECT 1")
        session = get_session(connections["default"])
        assert session is not None
        session.prepared.add("pgqueue_start")
        session.needs_reset = is_seen

    query = "SELECT name FROM pg_prepared_statements WHERE name <> 'pgqueue_reset'"
    assert run_on_job_thread(prepare, lambda: fetch_all(query))[1] == [("pgqueue_start",)]


@contextmanager
def on_connection(receiver: Callable[..., object]) -> Iterator[None]:
    connection_created.connect(receiver)
    try:
        yield
    finally:
        connection_created.disconnect(receiver)


def test_receiver_that_expects_a_new_connection_has_one_effect_in_each_job() -> None:
    calls: list[str] = []

    def count_query(execute: Callable[..., Any], *args: Any) -> Any:
        calls.append("query")
        return execute(*args)

    def set_up(connection: Any, **kwargs: Any) -> None:
        connection.cursor().execute("PREPARE own AS SELECT 1; CREATE TEMP TABLE own (); SET app.site = 1")
        connection.execute_wrappers.append(count_query)
        connection.connection.add_notice_handler(lambda notice: calls.append("notice"))

    def query() -> tuple[int, list[str]]:
        connection.ensure_connection()
        calls.clear()
        django("DO $$ BEGIN RAISE NOTICE 'a'; END $$")()
        return connection.connection.info.backend_pid, calls.copy()

    with on_connection(set_up):
        first, *_, last = run_on_job_thread(query, Order.objects.exists, Order.objects.exists, query)
    assert last == first == (first[0], ["query", "notice"])


def test_session_that_needs_no_setup_keeps_its_time_zone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(connections.settings["default"], "TIME_ZONE", "Europe/Berlin")
    with mock.patch.object(connection_created, "send", wraps=connection_created.send) as send:
        before, _, after = run_on_job_thread(get_session_state, STATE_CHANGES["time zone"], get_session_state)
    assert (after, after[2], send.call_count) == (before, "Europe/Berlin", 1)


def test_setup_that_a_project_adds_to_djangos_backend_applies_to_each_job(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    backend = type(connections["default"])
    original = backend.init_connection_state

    def init_connection_state(self: Any) -> None:
        original(self)
        self.connection.execute("SET statement_timeout = '7s'")

    monkeypatch.setattr(backend, "init_connection_state", init_connection_state)
    assert run_on_job_thread(*[lambda: fetch_all("SHOW statement_timeout")] * 2) == [[("7s",)]] * 2


def test_custom_setting_that_a_receiver_made_for_an_earlier_job_is_undefined() -> None:
    tenants = ["acme"]

    def select_tenant(connection: Any, **kwargs: Any) -> None:
        if tenants:
            connection.cursor().execute("SET app.tenant = %s", [tenants.pop()])

    def read() -> list[tuple[Any, ...]]:
        return fetch_all("SELECT current_setting('app.tenant', true)")

    with on_connection(select_tenant):
        assert run_on_job_thread(read, read) == [[("acme",)], [(None,)]]


@pytest.mark.parametrize(("method", "sessions"), [("get_connection_params", 1), ("get_new_connection", 2)])
def test_session_of_another_backend_is_kept_unless_the_backend_may_set_it_up(
    monkeypatch: pytest.MonkeyPatch, method: str, sessions: int
) -> None:
    base = type(connections["default"])
    backend = SimpleNamespace(
        DatabaseWrapper=type("DatabaseWrapper", (base,), {method: getattr(base, method)})
    )
    monkeypatch.setitem(sys.modules, "other_backend.base", backend)
    monkeypatch.setitem(connections.settings["default"], "ENGINE", "other_backend")
    assert len(set(run_on_job_thread(get_backend_pid, get_backend_pid))) == sessions


@pytest.mark.parametrize("reset", [b"SELECT 1 / 0", b"SELECT pg_sleep(60)"], ids=["fails", "hangs"])
def test_next_job_gets_a_new_session_if_the_reset_does_not_succeed(
    monkeypatch: pytest.MonkeyPatch, reset: bytes
) -> None:
    monkeypatch.setattr("django_pgqueue.db.session_state._build_restore_sql", lambda *args: reset)
    monkeypatch.setattr(slot_connections, "PING_TIMEOUT_SECONDS", 0.1)

    def query() -> int:
        Order.objects.exists()
        return int(connection.connection.info.backend_pid)

    first, second = run_on_job_thread(query, query)
    assert first != second
    fetch_all(f"SELECT pg_terminate_backend({second})")


def test_connection_behind_pooler_is_closed_without_a_reset() -> None:
    with (
        mock.patch.object(psycopg.ConnectionInfo, "backend_pid", 1),
        mock.patch.multiple(Session, reset=mock.DEFAULT, start_reset=mock.DEFAULT) as resets,
    ):
        run_on_job_thread(Order.objects.exists, STATE_CHANGES["advisory lock"], run_workers_query)
    assert not any(each.called for each in resets.values())


def _change(name: str, value: object) -> Job:
    def job() -> None:
        connection.ensure_connection()
        setattr(connection.connection, name, value)

    return job


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("row_factory", dict_row),
        ("isolation_level", psycopg.IsolationLevel.SERIALIZABLE),
        ("read_only", True),
        ("prepare_threshold", 0),
        ("autocommit", False),
    ],
)
def test_psycopg_attributes_are_reset_between_jobs(reuse_mode: str, name: str, value: object) -> None:
    def read_state() -> object:
        connection.ensure_connection()
        return getattr(connection.connection, name)

    before, _, after = run_on_job_thread(read_state, _change(name, value), read_state)
    assert after == before


def test_django_connection_is_replaced_after_job_has_changed_its_database() -> None:
    def change() -> None:
        connection.ensure_connection()
        connection.force_debug_cursor = True
        connection.execute_wrappers.append(lambda *args: None)
        connection.settings_dict["NAME"] = "postgres"

    def read_state() -> tuple[Any, ...]:
        return (
            connection.force_debug_cursor,
            len(connection.execute_wrappers),
            fetch_all("SELECT current_database()"),
        )

    before, _, after = run_on_job_thread(read_state, change, read_state)
    assert after == before


def _enter_pipeline() -> None:
    connection.ensure_connection()
    held.append(connection.connection.pipeline())
    held[-1].__enter__()


held: list[Any] = []


def test_open_pipeline_does_not_reach_next_job(reuse_mode: str) -> None:
    def read_status() -> int:
        connection.ensure_connection()
        return int(connection.connection.pgconn.pipeline_status)

    assert run_on_job_thread(_enter_pipeline, read_status)[1] == 0
    held.pop().__exit__(psycopg.Error, None, None)


def test_leaked_iterator_does_not_break_transaction_of_next_job(
    reuse_mode: str,
) -> None:
    """A freed iterator closes its server-side cursor, which could abort the current transaction."""
    left = []

    def begin() -> None:
        Order.objects.bulk_create(Order(number=str(number), amount=1) for number in range(3))
        left.append(Order.objects.iterator(chunk_size=1))
        next(left[0])

    def count() -> int:
        with transaction.atomic():
            Order.objects.exists()
            left.clear()
            return Order.objects.count()

    assert run_on_job_thread(begin, count)[1] == 3


@pytest.mark.parametrize("opens", [False, True])
def test_database_that_a_job_selects_does_not_reach_next_job(reuse_mode: str, opens: bool) -> None:
    def choose_database() -> None:
        connection.settings_dict["NAME"] = "postgres"
        if opens:
            fetch_all("SELECT 1")

    def read_state() -> object:
        return fetch_all("SELECT current_database()")

    before, _, after = run_on_job_thread(read_state, choose_database, read_state)
    assert after == before


@pytest.mark.parametrize("opens", [False, True])
def test_nothing_reaches_next_job_if_reuse_is_disabled(
    reuse_mode: str, opens: bool, caplog: pytest.LogCaptureFixture
) -> None:
    def change() -> None:
        connection.tenant = "acme"
        if opens:
            connection.ensure_connection()
            connection.connection.adapters.register_loader("numeric", FloatLoader)
            psycopg.ClientCursor(connection.connection).execute("SET search_path TO elsewhere")

    def read_state() -> str:
        return repr((hasattr(connection, "tenant"), fetch_all("SELECT 1.5"), get_session_state()))

    before, _, after = run_on_job_thread(read_state, change, read_state, reuse=False)
    assert after == before
    assert caplog.messages == []


def test_setting_from_receiver_does_not_reach_next_user_of_pooled_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    configured = connections.settings["default"]
    monkeypatch.setitem(
        configured, "OPTIONS", {**configured["OPTIONS"], "pool": {"min_size": 1, "max_size": 1}}
    )
    tenants = ["north", None, "south", None]

    def choose_tenant(connection: Any, **kwargs: object) -> None:
        if tenant := tenants.pop(0):
            connection.cursor().execute("SELECT set_config('app.tenant', %s, false)", [tenant])

    def read_tenant() -> str:
        # A directly constructed cursor is not watched, so this query causes no reset.
        connection.ensure_connection()
        return psycopg.ClientCursor(connection.connection).execute("SHOW app.tenant").fetchone()[0]

    connection_created.connect(choose_tenant)
    try:
        assert run_on_job_thread(*[read_tenant] * 4) == ["north", "", "south", ""]
    finally:
        connection_created.disconnect(choose_tenant)


@pytest.mark.parametrize("has_dedicated_connection", [False, True])
def test_terminated_connection_is_not_reused(reuse_mode: str, has_dedicated_connection: bool) -> None:
    processes = []
    if has_dedicated_connection:  # The thread that starts the worker then has no pool in its settings.
        use_dedicated_connection("default", name="pgqueue test")

    def use() -> None:
        processes.append(get_backend_pid())

    def terminate_backend() -> None:
        with psycopg.connect(**connection.get_connection_params()) as other:
            other.execute("SELECT pg_terminate_backend(%s, 5000)", [processes[-1]])

    run_on_job_thread(use, terminate_backend, use, terminate_backend, use)
    assert len(set(processes)) == 3


# Settings that apply to every job


@pytest.fixture
def receiver() -> Iterator[list[int]]:
    """Connect a `connection_created` receiver that sets a tenant and schema, and yield its calls."""
    calls: list[int] = []

    def choose(sender: object, connection: Any, **kwargs: object) -> None:
        with connection.cursor() as cursor:
            cursor.execute(
                "SELECT set_config('search_path', 'pg_catalog', false), set_config('app.tenant', 'a', false)"
            )
        calls.append(1)

    connection_created.connect(choose)
    yield calls
    connection_created.disconnect(choose)


def test_settings_and_connection_created_receivers_apply_to_every_job(
    reuse_mode: str, receiver: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    options = {
        **connections.settings["default"]["OPTIONS"],
        "isolation_level": psycopg.IsolationLevel.REPEATABLE_READ,
    }
    role = fetch_all("SELECT current_user::text")[0][0]
    if reuse_mode == "kept":  # Django's pool never opens a session with a role
        role = options["assume_role"] = "pg_monitor"
    monkeypatch.setitem(connections.settings["default"], "OPTIONS", options)
    monkeypatch.setitem(connections.settings["default"], "TIME_ZONE", "Europe/Berlin")

    def read_state() -> tuple[Any, ...]:
        return (*get_session_state()[:5], connection.connection.isolation_level, get_backend_pid())

    seen = run_on_job_thread(*[read_state] * 20)
    schema, tenant, zone, user, _, isolation, _ = seen[0]
    assert (schema, tenant, zone, user) == ("pg_catalog", "a", "Europe/Berlin", role)
    assert isolation == psycopg.IsolationLevel.REPEATABLE_READ
    assert len(set(seen)) == 1


def test_connection_that_is_not_djangos_is_left_alone() -> None:
    """django-async-backend sends `connection_created` for wrappers whose methods are coroutines."""
    wrapper = mock.NonCallableMock(spec=["vendor", "execute_wrappers", "get_autocommit"])
    wrapper.vendor, wrapper.execute_wrappers = "postgresql", []
    run_on_job_thread(lambda: connection_created.send(sender=type(wrapper), connection=wrapper))
    assert wrapper.method_calls == []
    assert slot_connections.execute_interruptibly not in wrapper.execute_wrappers
    assert not hasattr(wrapper, "chunked_cursor")


# Cost of the reset


@pytest.mark.parametrize(("max_age", "calls"), [(0, [1, 2, None, 4, 5]), (None, [1, 1, None, 2, 2])])
def test_receivers_run_only_for_new_or_reset_session(
    receiver: list[int], monkeypatch: pytest.MonkeyPatch, max_age: int | None, calls: list[int | None]
) -> None:
    monkeypatch.setitem(connections.settings["default"], "CONN_MAX_AGE", max_age)

    def query() -> int:
        connection.cursor().execute("SELECT 1")
        return len(receiver)

    assert run_on_job_thread(query, query, STATE_CHANGES["plain"], query, query) == calls


@pytest.mark.skipif(sys.platform != "linux", reason="psycopg traces only on Linux")
@pytest.mark.parametrize(("max_age", "expected"), [(0, [4, 6, 6, 8, 10]), (None, [1, 2, 2, 4, 5])])
def test_reset_is_one_message_and_skips_an_unchanged_persistent_session(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, max_age: int | None, expected: list[int]
) -> None:
    """Query messages are counted in the libpq trace. With CONN_MAX_AGE = 0, a session's first looks for policies."""
    monkeypatch.setitem(connections.settings["default"], "CONN_MAX_AGE", max_age)
    monkeypatch.setattr("django_pgqueue.worker.isolation.connections.PING_AFTER_SECONDS", 600)
    with (tmp_path / "trace").open("w+b") as trace:

        def count_trips() -> int:
            return (tmp_path / "trace").read_bytes().count(b"\tQuery\t")

        def begin() -> None:
            connection.ensure_connection()
            connection.connection.pgconn.trace(trace.fileno())

        jobs = [Order.objects.exists, Order.objects.exists, int, STATE_CHANGES["plain"], Order.objects.exists]
        counts = run_on_job_thread(begin, *(each for job in jobs for each in (job, count_trips)))[2::2]
    assert counts == expected


# A connection that is lost during a job


def terminate_own_backend() -> None:
    with psycopg.connect(**connection.get_connection_params()) as other:
        other.execute("SELECT pg_terminate_backend(%s, 5000)", [connection.connection.info.backend_pid])


def lose_connection_in_atomic_block() -> None:
    with suppress(OperationalError), transaction.atomic():
        terminate_own_backend()
        Order.objects.exists()


def lose_connection_and_close_it() -> None:
    terminate_own_backend()
    with suppress(OperationalError):
        Order.objects.exists()
    close_old_connections()


@pytest.mark.parametrize("lose_connection", [lose_connection_in_atomic_block, lose_connection_and_close_it])
def test_django_reconnects_during_job_only_if_session_is_unchanged(
    reuse_mode: str, lose_connection: Job
) -> None:
    def reconnect() -> bool:
        Order.objects.exists()
        lose_connection()
        return Order.objects.exists()

    def change_and_reconnect() -> None:
        django("SET search_path TO elsewhere, public")()
        with pytest.raises(SessionLost, match="may have changed its session"):
            reconnect()

    assert run_on_job_thread(reconnect, change_and_reconnect, reconnect) == [False, None, False]


def test_failure_to_connect_reaches_job_if_engine_has_its_own_kind_of_pool() -> None:
    def connect() -> None:
        refuse = mock.Mock(side_effect=psycopg.OperationalError("connection failed"))
        with mock.patch.multiple(type(connections["default"]), pool=object(), get_new_connection=refuse):
            Order.objects.exists()

    with pytest.raises(OperationalError, match="connection failed"):
        run_on_job_thread(connect)


def test_notifying_workers_does_not_change_the_session(reuse_mode: str) -> None:
    def reconnect() -> bool:
        notify_cancellation(using="default")
        lose_connection_and_close_it()
        return Order.objects.exists()

    assert run_on_job_thread(reconnect) == [False]


def test_job_can_query_after_closing_its_changed_session(reuse_mode: str) -> None:
    def reconnect() -> bool:
        STATE_CHANGES["plain"]()
        connection.close()
        return Order.objects.exists()

    assert run_on_job_thread(reconnect) == [False]


def test_close_old_connections_replaces_an_unchanged_session_that_the_server_has_closed(
    reuse_mode: str,
) -> None:
    def reconnect() -> bool:
        Order.objects.exists()
        terminate_own_backend()
        close_old_connections()
        return Order.objects.exists()

    assert run_on_job_thread(reconnect) == [False]


def test_session_that_is_lost_at_end_of_job_does_not_affect_next_job(reuse_mode: str) -> None:
    def change_and_disconnect() -> None:
        STATE_CHANGES["plain"]()
        terminate_own_backend()

    assert run_on_job_thread(change_and_disconnect, Order.objects.exists) == [None, False]


def test_receiver_that_is_connected_late_is_part_of_the_setup(reuse_mode: str) -> None:
    def set_timeout(connection: Any, **kwargs: object) -> None:
        connection.cursor().execute("SET statement_timeout = '1min'")

    def reconnect() -> object:
        connection_created.connect(set_timeout)
        lose_connection_in_atomic_block()
        return fetch_all("SHOW statement_timeout")

    try:
        assert run_on_job_thread(reconnect) == [[("1min",)]]
    finally:
        connection_created.disconnect(set_timeout)


# When a connection is not reused


def test_connection_behind_pooler_is_not_reused_by_default() -> None:
    with mock.patch.object(psycopg.ConnectionInfo, "backend_pid", 1):
        assert len(set(run_on_job_thread(get_backend_pid, get_backend_pid))) == 2


@pytest.mark.parametrize(("max_age", "expected"), [(1e-6, 2), (600, 1)])
def test_positive_conn_max_age_limits_reuse(
    monkeypatch: pytest.MonkeyPatch, max_age: float, expected: int
) -> None:
    monkeypatch.setitem(connections.settings["default"], "CONN_MAX_AGE", max_age)
    assert len(set(run_on_job_thread(get_backend_pid, get_backend_pid))) == expected


def count_sessions_of_two_jobs(alias: str) -> int:
    def job() -> int:
        return connections[alias].cursor().execute("SELECT pg_backend_pid()").fetchone()[0]

    try:
        return len(set(run_on_job_thread(job, job)))
    finally:
        connections.create_connection(alias).close_pool()


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
@pytest.mark.parametrize("pool", [None, {"min_size": 1, "max_size": 1}], ids=["kept", "pooled"])
@pytest.mark.parametrize(
    ("alias", "queue_alias", "sessions"),
    [("default", "other", 2), ("other", "other", 2), ("other", "default", 1)],
    ids=["default", "queue", "replica"],
)
def test_read_only_connection_is_reused_only_if_it_may_be_to_a_replica(
    monkeypatch: pytest.MonkeyPatch, settings: Any, pool: Any, alias: str, queue_alias: str, sessions: int
) -> None:
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": {"DATABASE": queue_alias}}}
    connections[alias].close()
    with monkeypatch.context() as patch:
        patch.setattr(slot_connections, "READ_ONLY_MAX_AGE_SECONDS", 60)
        patch.setitem(connections.settings[alias]["OPTIONS"], "pool", pool)
        patch.setitem(connections.settings[alias]["OPTIONS"], "options", READ_ONLY)
        assert count_sessions_of_two_jobs(alias) == sessions


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_read_only_connections_are_replaced_sooner_than_writable_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("django_pgqueue.worker.isolation.connections.READ_ONLY_MAX_AGE_SECONDS", 0)
    assert count_sessions_of_two_jobs("other") == 1
    with mock.patch.dict(connections.settings["other"]["OPTIONS"], options=READ_ONLY):
        assert count_sessions_of_two_jobs("other") == 2


def test_job_that_switches_database_does_not_reuse_connection_to_old_database(
    persistent_connections: None,
) -> None:
    def switch() -> object:
        connection.settings_dict["NAME"] = "postgres"
        return fetch_all("SELECT current_database()")

    assert run_on_job_thread(get_backend_pid, switch)[1] == [("postgres",)]


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_oldest_idle_connection_is_closed_when_too_many_are_idle(monkeypatch: pytest.MonkeyPatch) -> None:
    def connect(alias: str) -> Any:
        connections[alias].ensure_connection()
        opened.append(connections[alias].connection)

    opened: list[Any] = []
    monkeypatch.setattr("django_pgqueue.worker.isolation.connections.MAX_IDLE_PER_SLOT", 1)
    *_, closed = run_on_job_thread(
        lambda: connect("default"), lambda: connect("other"), lambda: [each.closed for each in opened]
    )
    assert closed == [True, False]
    assert opened[1].closed  # When the worker stopped.


@contextmanager
def use_sqlite_as_other_database(path: Path) -> Iterator[None]:
    sqlite = {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": path,
        "OPTIONS": {},
        "CONN_MAX_AGE": None,
    }
    with mock.patch.dict(connections.settings, other={**connections.settings["other"], **sqlite}):
        # The main thread's wrapper must not identify the alias as PostgreSQL either.
        original, connections["other"] = connections["other"], connections.create_connection("other")
        try:
            yield
        finally:
            connections["other"] = original


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_sqlite_state_does_not_reach_next_job(tmp_path: Path) -> None:
    def create_temporary_table() -> None:
        connections["other"].cursor().execute("CREATE TEMP TABLE scratch (n int)")

    with use_sqlite_as_other_database(tmp_path / "db"):
        run_on_job_thread(create_temporary_table, create_temporary_table)


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
@pytest.mark.parametrize("vendor", ["postgresql", "sqlite"])
@pytest.mark.parametrize("how", ["atomic", "autocommit", "begin"])
def test_transaction_left_open_on_second_database_is_rolled_back(
    tmp_path: Path, vendor: str, how: str
) -> None:
    def leave_open() -> None:
        if how == "atomic":
            transaction.atomic(using="other").__enter__()
        elif how == "autocommit":
            connections["other"].set_autocommit(False, force_begin_transaction_with_broken_autocommit=True)
        else:
            connections["other"].cursor().execute("BEGIN")
        connections["other"].cursor().execute("CREATE TABLE scratch (n int)")

    def inspect() -> tuple[str, bool, bool]:
        other = connections["other"]
        return other.vendor, other.get_autocommit(), "scratch" in other.introspection.table_names()

    with use_sqlite_as_other_database(tmp_path / "db") if vendor == "sqlite" else nullcontext():
        assert run_on_job_thread(leave_open, inspect)[1] == (vendor, True, False)


def test_connection_to_alias_that_a_job_adds_is_closed() -> None:
    opened: list[Any] = []

    def connect() -> None:
        connections.settings["added"] = connections.settings["default"]
        opened.append(connections["added"])
        opened[0].connect()

    with mock.patch.dict(connections.settings):
        assert run_on_job_thread(connect, lambda: opened[0].connection)[1] is None


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_busy_slot_closes_connection_that_its_jobs_no_longer_use(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [0.0]
    monkeypatch.setattr(
        "django_pgqueue.worker.isolation.connections.time", SimpleNamespace(monotonic=lambda: now[0])
    )

    def wait_and_list_open_connections() -> list[str]:
        now[0] += 40
        connect("default")
        return sorted(alias for alias, raw in opened.items() if not raw.closed)

    def connect(alias: str) -> None:
        connections[alias].ensure_connection()
        opened[alias] = connections[alias].connection

    opened: dict[str, Any] = {}
    _, *seen = run_on_job_thread(lambda: connect("other"), *[wait_and_list_open_connections] * 3)
    assert seen == [["default", "other"], ["default", "other"], ["default"]]


def test_query_log_does_not_reach_next_job(settings: Any) -> None:
    settings.DEBUG = True

    def count_logged_queries() -> int:
        Order.objects.count()
        return sum("shop_order" in query["sql"] for query in connection.queries)

    assert run_on_job_thread(count_logged_queries, count_logged_queries) == [1, 1]


def run_workers_query() -> None:
    with borrow_connection("default"):
        Order.objects.count()


@pytest.mark.parametrize("has_health_checks", [False, True])
@pytest.mark.parametrize(("ping_after", "pings"), [(600, 0), (0, 1)])
def test_first_query_pings_only_if_it_comes_long_after_the_workers_query(
    monkeypatch: pytest.MonkeyPatch, has_health_checks: bool, ping_after: int, pings: int
) -> None:
    monkeypatch.setitem(connections.settings["default"], "CONN_HEALTH_CHECKS", has_health_checks)
    monkeypatch.setattr(slot_connections, "PING_AFTER_SECONDS", ping_after)

    def count_pings() -> int:
        run_workers_query()
        with mock.patch.object(slot_connections, "ping", wraps=slot_connections.ping) as ping:
            Order.objects.count()
            Order.objects.count()
        return ping.call_count

    assert run_on_job_thread(count_pings, count_pings) == [pings, pings]


def test_workers_query_does_not_hide_that_middleware_has_lost_its_session() -> None:
    def job() -> None:
        pid = get_backend_pid()
        run_workers_query()
        with psycopg.connect(**connection.get_connection_params()) as other:
            other.execute("SELECT pg_terminate_backend(%s, 5000)", [pid])
        with pytest.raises(OperationalError):
            Order.objects.count()

    run_on_job_thread(job)


def test_connection_that_only_the_worker_has_used_is_closed_when_idle(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(slot_connections, "IDLE_TIMEOUT_SECONDS", 0)

    def borrow() -> None:
        with borrow_connection("default"):
            opened.append(connection.cursor().connection)

    opened: list[Any] = []
    assert run_on_job_thread(borrow, lambda: opened[0].closed) == [None, True]
