"""Choose the database that an admin page shows, if the queue has several.

The choice is part of the URL, as `?database=ALIAS`, rather than of the session. A shared link therefore names one
job, and switching the database in one browser tab cannot redirect an action in another.
"""

from collections.abc import Callable, Sequence
from functools import wraps
from typing import Any

from django.contrib.admin import AdminSite
from django.core.exceptions import BadRequest, PermissionDenied
from django.db import OperationalError, connections
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect, QueryDict
from django.template.response import TemplateResponse
from django.urls import reverse
from django.utils.http import urlencode
from django.utils.translation import gettext as _

from ..db.routing import get_database_from_routers, iter_queue_databases, use_database
from .page_state import get_page_state
lazy from ..db.errors import first_line_of_error

DATABASE_PARAM = "database"
# The parameter in which Django's admin preserves a list's filters on other pages.
PRESERVED_FILTERS_PARAM = "_changelist_filters"


def get_page_database(request: HttpRequest) -> str | None:
    """Return the alias of the database that the requested page shows, or None if the queue has only one."""
    return get_page_state(request).database


def select_page_database(request: HttpRequest) -> str | None:
    """Record and return the database that the URL names, or a default. Return None if the queue has only one.

    Raise Http404 if the URL names a database that is not one of the queue's.
    """
    aliases = iter_queue_databases()
    if len(aliases) < 2:
        return None
    alias = _get_database_from_query(request.GET) or _get_default_database(aliases)
    if alias not in aliases:
        raise Http404(f"{alias[:50]!r} is not one of the queue's databases")
    get_page_state(request).database = alias
    return alias


def add_database_to_url(url: str, alias: str | None) -> str:
    """Add the choice of database, if there is one, to a URL that has no query string."""
    return f"{url}?{urlencode({DATABASE_PARAM: alias})}" if alias else url


def with_selected_database(view: Callable[..., HttpResponse], site: AdminSite) -> Callable[..., HttpResponse]:
    """Wrap an admin view so that it uses the database that the URL names. The view must render its template.

    If that database does not accept connections, respond with status 503 and links to each database.
    """

    @wraps(view)
    def wrapper(request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        aliases = iter_queue_databases()
        if len(aliases) < 2 or not site.has_permission(request):
            return view(request, *args, **kwargs)
        if not _get_database_from_query(request.GET):
            return site.admin_view(_handle_url_without_database)(
                request, site, aliases, is_object_page=bool(kwargs)
            )
        alias = select_page_database(request) or ""
        try:
            # Unlike ensure_connection(), opening a cursor applies CONN_HEALTH_CHECKS.
            connections[alias].cursor().close()
        except OperationalError as error:
            return site.admin_view(_report_unavailable_database)(request, site, aliases, error)
        with use_database(alias):
            return view(request, *args, **kwargs)

    return wrapper


def _handle_url_without_database(
    request: HttpRequest, site: AdminSite, aliases: Sequence[str], *, is_object_page: bool
) -> HttpResponse:
    """Respond to a URL that names no database, such as a link in Django's breadcrumbs or recent actions.

    Redirect to the database of the referring page. Without one, a list shows the default database, but the
    user must choose the database of an object, because each database may have an object with that ID.
    """
    if request.method not in ("GET", "HEAD"):
        raise BadRequest(f"The URL must name the queue's database with ?{DATABASE_PARAM}=ALIAS.")
    urls = {}
    for alias in aliases:
        query = request.GET.copy()
        query[DATABASE_PARAM] = alias
        urls[alias] = f"?{query.urlencode()}"
    referrer_query = request.headers.get("Referer", "").partition("?")[2]
    if (alias := _get_database_from_query(QueryDict(referrer_query))) in urls:
        return HttpResponseRedirect(urls[alias])
    if not is_object_page:
        return HttpResponseRedirect(urls[_get_default_database(aliases)])
    message = _("This link does not name a database, and each database has its own IDs.")
    return _render_database_links(request, site, message, urls)


def _report_unavailable_database(
    request: HttpRequest, site: AdminSite, aliases: Sequence[str], error: OperationalError
) -> HttpResponse:
    """Return a 503 page with the connection error and a link to each database's dashboard."""
    if not request.user.has_module_perms("django_pgqueue"):  # The error can name hosts and database users.
        raise PermissionDenied
    message = _("The database %(alias)s is unavailable: %(error)s") % {
        "alias": get_page_database(request),
        "error": first_line_of_error(error),
    }
    dashboard = reverse("admin:app_list", args=["django_pgqueue"], current_app=site.name)
    urls = {alias: add_database_to_url(dashboard, alias) for alias in aliases}
    return _render_database_links(request, site, message, urls, status=503)


def _render_database_links(
    request: HttpRequest, site: AdminSite, message: str, urls: dict[str, str], *, status: int = 200
) -> HttpResponse:
    context = {
        **site.each_context(request),
        "title": _("Select a database"),
        "message": message,
        "urls": urls,
    }
    return TemplateResponse(request, "admin/django_pgqueue/select_database.html", context, status=status)


def _get_database_from_query(query: QueryDict) -> str:
    """Return the alias in a query string. Django's links from a list nest it in the list's preserved filters."""
    return query.get(DATABASE_PARAM) or QueryDict(query.get(PRESERVED_FILTERS_PARAM, "")).get(
        DATABASE_PARAM, ""
    )


def _get_default_database(aliases: Sequence[str]) -> str:
    return alias if (alias := get_database_from_routers()) in aliases else aliases[0]
