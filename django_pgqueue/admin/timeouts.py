"""Run the admin's queries under a statement timeout, so that a large or locked table cannot tie up a web server.

`ReadOnlyAdmin.urls` wraps every view. The timeout is local to a transaction, so it is safe behind a connection pooler.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from functools import wraps
from typing import Any

from django.contrib.admin import AdminSite
from django.db import connections, transaction
from django.http import HttpRequest, HttpResponse
from django.template.response import SimpleTemplateResponse, TemplateResponse
from django.utils.translation import gettext as _
from psycopg.pq import TransactionStatus

from ..db.routing import get_queue_database
from ..db.sql import OWN_STATEMENT
lazy from ..db.connections import atomic_with_statement_timeout
lazy from ..db.errors import suppress_timeout

STATEMENT_TIMEOUT = timedelta(seconds=10)


def with_statement_timeout(view: Callable[..., HttpResponse], site: AdminSite) -> Callable[..., HttpResponse]:
    """Wrap an admin view so that it shows an explanation if one of its queries, or its template's, times out."""

    @wraps(view)
    def wrapper(request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        if not site.has_permission(request):
            return view(request, *args, **kwargs)
        with suppress_timeout(), _limit_statements(request):
            response = view(request, *args, **kwargs)
            return response.render() if isinstance(response, SimpleTemplateResponse) else response
        return site.admin_view(_report_timeout)(request, site)

    return wrapper


@contextmanager
def give_up_on_timeout() -> Iterator[None]:
    """Skip the rest of the block if a statement times out. The page's transaction stays usable."""
    with suppress_timeout(), transaction.atomic(using=get_queue_database()):
        yield


def _limit_statements(request: HttpRequest) -> AbstractContextManager[None]:
    connection = connections[get_queue_database()]
    if request.method == "POST" and not connection.in_atomic_block:
        # An action commits each batch, so it must not run inside one transaction.
        return connection.execute_wrapper(_set_timeout_in_new_transaction)
    return atomic_with_statement_timeout(connection.alias, STATEMENT_TIMEOUT)


# Like atomic_with_statement_timeout(), keep a stricter timeout and disable JIT.
SET_TIMEOUT = f"""
    SELECT set_config(name, LEAST(NULLIF(setting::int, 0), %s)::text, true), set_config('jit', 'off', true)
    FROM pg_settings WHERE name = 'statement_timeout' {OWN_STATEMENT}"""


def _set_timeout_in_new_transaction(execute: Any, sql: str, params: Any, many: bool, context: Any) -> Any:
    connection = context["connection"]
    if SET_TIMEOUT in str(sql) or connection.connection.info.transaction_status != TransactionStatus.IDLE:
        return execute(sql, params, many, context)
    with transaction.atomic(using=connection.alias, savepoint=False), connection.cursor() as cursor:
        cursor.execute(SET_TIMEOUT, [STATEMENT_TIMEOUT // timedelta(milliseconds=1)])
        return execute(sql, params, many, context)


def _report_timeout(request: HttpRequest, site: AdminSite) -> HttpResponse:
    # With a 5xx status, Django would email the admins, which may enqueue a job in the table that is locked.
    context = {**site.each_context(request), "title": _("This page timed out")}
    return TemplateResponse(request, "admin/django_pgqueue/timeout.html", context)
