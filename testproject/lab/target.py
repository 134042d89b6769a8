"""Connection parameters and temporary databases for the lab."""

import secrets
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote, urlencode

import psycopg
from django.db import DEFAULT_DB_ALIAS, connections
from psycopg import sql

# The alias under which the lab's own process reaches the disposable database.
ALIAS = "pgqueue_lab"
PREFIX = "pgqueue_lab_"
APPLICATION = "pgqueue-lab"

_DJANGO_KEYS = {"dbname": "NAME", "user": "USER", "password": "PASSWORD", "host": "HOST", "port": "PORT"}


class NoServer(Exception):
    """Raised when a PostgreSQL server or database cannot be set up."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """A database's resolved libpq connection parameters, which can be passed to subprocesses."""

    params: Mapping[str, str]

    @classmethod
    def from_url(cls, url: str) -> Target:
        """Connect to a URL, and return the parameters that the connection actually uses."""
        with psycopg.connect(url) as connection:
            return _get_target(connection.info).with_params(user=connection.info.user)

    @property
    def url(self) -> str:
        """The parameters as a URL."""
        return f"postgres:///{quote(self.name)}?{urlencode(self.without('dbname').params, quote_via=quote)}"

    @property
    def name(self) -> str:
        """Name of the database."""
        return self.params["dbname"]

    def with_params(self, **changes: str) -> Target:
        """Return a copy with the given parameters added or replaced."""
        return Target(params={**self.params, **changes})

    def without(self, *names: str) -> Target:
        """Return a copy without the named parameters."""
        return Target(params={key: value for key, value in self.params.items() if key not in names})

    def connect(self, application: str = APPLICATION, **changes: Any) -> psycopg.Connection[Any]:
        """Open an autocommit connection without prepared statements, so that it works through a pooler."""
        return psycopg.connect(
            **{"connect_timeout": "10", **self.params, "application_name": application, **changes},
            autocommit=True,
            prepare_threshold=None,
        )

    def settings(self) -> dict[str, Any]:
        """Return the parameters as an entry for the DATABASES setting."""
        options = {key: value for key, value in self.params.items() if key not in _DJANGO_KEYS}
        fields = {name: self.params.get(key, "") for key, name in _DJANGO_KEYS.items()}
        return {"ENGINE": "django.db.backends.postgresql", **fields, "OPTIONS": options}


def get_configured_target(using: str) -> Target:
    """Connect to a database alias and return the parameters that the connection actually uses."""
    connection = connections[using]
    connection.ensure_connection()
    return _get_target(connection.connection.info)


def _get_target(info: psycopg.ConnectionInfo) -> Target:
    params = {key: value for key, value in info.get_parameters().items() if key not in _EXCLUDED_PARAMS}
    if info.password:
        params["password"] = info.password
    return Target(params={**params, "host": info.host, "port": str(info.port), "dbname": info.dbname})


# Parameters that the lab sets itself or that are specific to one connection.
_EXCLUDED_PARAMS = frozenset(
    {"application_name", "fallback_application_name", "client_encoding", "options", "connect_timeout"}
)


@contextmanager
def temporary_database(server: Target) -> Iterator[Target]:
    """Create a randomly named database on the server, and drop it when the block exits.

    Both statements run in the configured database, because a pooler is sure to accept that name. Its tables
    are not accessed.
    """
    target = server.with_params(dbname=f"{PREFIX}{secrets.token_hex(4)}")
    name = sql.Identifier(target.name)
    try:
        with server.connect() as session:
            session.execute(sql.SQL("CREATE DATABASE {} TEMPLATE template0 ENCODING 'UTF8'").format(name))
    except psycopg.errors.InsufficientPrivilege:
        role = server.params.get("user", "the role")
        raise NoServer(f"{role} cannot create databases. Run: ALTER ROLE {role} CREATEDB") from None
    except psycopg.Error as error:
        raise NoServer(f"Could not create the temporary database: {error}") from None
    try:
        yield target
    finally:
        with server.connect() as session:
            session.execute(sql.SQL("DROP DATABASE IF EXISTS {} WITH (FORCE)").format(name))


@contextmanager
def register_alias(target: Target) -> Iterator[None]:
    """Register the database with Django as ALIAS for the duration of the block."""
    entry = connections.configure_settings({DEFAULT_DB_ALIAS: target.settings()})[DEFAULT_DB_ALIAS]
    entry["DISABLE_SERVER_SIDE_CURSORS"] = True
    entry["OPTIONS"]["application_name"] = APPLICATION
    connections.settings[ALIAS] = entry
    try:
        yield
    finally:
        connections[ALIAS].close()
        del connections[ALIAS]
        del connections.settings[ALIAS]


def is_pooled(target: Target) -> bool:
    """Detect a pooler by comparing the PID reported at connection time with pg_backend_pid()."""
    with target.connect() as session:
        return bool(session.info.backend_pid != _pid(session))


def _pid(session: psycopg.Connection[Any]) -> int:
    row = session.execute("SELECT pg_backend_pid()").fetchone()
    assert row is not None
    return int(row[0])
