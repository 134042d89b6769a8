"""A view that exports queue metrics to Prometheus. Projects add it to their own URLconf."""

import secrets
import threading
import time
from collections.abc import Callable, Mapping
from datetime import timedelta
from importlib.util import find_spec
from typing import Any, ClassVar

from django.contrib.auth.decorators import login_not_required
from django.core.exceptions import ImproperlyConfigured
from django.db import DatabaseError, InterfaceError
from django.http import HttpRequest, HttpResponse, HttpResponseBase
from django.views import View

from .db.connections import atomic_with_statement_timeout
from .db.routing import get_queue_database, iter_queue_databases
from .monitoring.databases import query_databases
from .monitoring.demand import fetch_worker_demand_by_queue
from .monitoring.overview import Overview, overview
lazy from .monitoring.exporters.prometheus import MultiDatabaseMetrics, QueueMetrics, render_metrics

TEXT_CONTENT_TYPE = "text/plain; charset=utf-8"
PERMISSION = "django_pgqueue.view_job"
# How long each process caches the metrics. Also the timeout for querying them and for waiting on another
# request.
CACHE_SECONDS = 5.0

MetricsData = tuple[Overview, dict[str, int]]


class MetricsView(View):
    """Serve queue metrics in the Prometheus text format.

    A request needs either the bearer token or a staff user with permission to view jobs.

    Attributes:
        token: The token expected in the `Authorization: Bearer` header. By default, only staff have access.
        using: The database alias. Defaults to all of the queue's databases. If there are several, each
            metric has a `database` label.

    Example::

        path("metrics/", MetricsView.as_view(token=os.environ["METRICS_TOKEN"]))
    """

    http_method_names = ["get", "head", "options"]
    token: str | None = None
    using: str | None = None
    _cache: ClassVar[dict[str, tuple[float, Mapping[str, MetricsData | Exception]]]] = {}
    _locks: ClassVar[dict[str, threading.Lock]] = {}  # Per database, so an outage does not block the others.

    @classmethod
    def as_view(cls, **initkwargs: Any) -> Callable[..., HttpResponseBase]:
        """Validate the configuration and create the view.

        Args:
            **initkwargs: Values for `token` and `using`.

        Returns:
            The view function.

        Raises:
            ImproperlyConfigured: If `token` is an empty string or `prometheus_client` is not installed.
        """
        if (token := initkwargs.get("token", cls.token)) is not None and not str(token).strip():
            raise ImproperlyConfigured(
                "The token of MetricsView is empty. Set a token, or omit it to allow only staff users."
            )
        if find_spec("prometheus_client") is None:
            raise ImproperlyConfigured(
                "MetricsView needs prometheus_client: pip install 'django-pgqueue-leases[metrics]'"
            )
        return login_not_required(super().as_view(**initkwargs))  # `get()` does its own authorization.

    def get(self, request: HttpRequest) -> HttpResponse:
        """Return the metrics, a 401 if unauthorized, or a 503 if the only database is unavailable."""
        if not self._is_authorized(request):
            text = "Send the token (Authorization: Bearer …), or log in as a staff user who can view jobs.\n"
            return HttpResponse(
                text, status=401, content_type=TEXT_CONTENT_TYPE, headers={"WWW-Authenticate": "Bearer"}
            )
        try:
            snapshots = self._get_cached_metrics_data()
        except DatabaseError, InterfaceError, TimeoutError:
            return HttpResponse("The database is unavailable.\n", status=503, content_type=TEXT_CONTENT_TYPE)
        by_alias = {
            alias: None if isinstance(data, Exception) else QueueMetrics(*data)
            for alias, data in snapshots.items()
        }
        first, *others = by_alias.values()
        collector = first if first and not others else MultiDatabaseMetrics(by_alias)
        body, content_type = render_metrics(collector, accept=request.headers.get("Accept", ""))
        return HttpResponse(body, content_type=content_type, headers={"Cache-Control": "no-store"})

    def _is_authorized(self, request: HttpRequest) -> bool:
        scheme, _, token = request.headers.get("Authorization", "").strip().partition(" ")
        expected = str(self.token or "").strip()  # A token that is read from a file ends with a newline.
        is_bearer = scheme.lower() == "bearer"
        if expected and is_bearer and secrets.compare_digest(token.strip().encode(), expected.encode()):
            return True
        user = getattr(request, "user", None)
        return user is not None and user.is_active and user.is_staff and user.has_perm(PERMISSION)

    def _get_cached_metrics_data(self) -> Mapping[str, MetricsData | Exception]:
        """Return the statistics to export as metrics by database alias, querying only if the cache is stale.

        Raise TimeoutError if another request's refresh takes too long. Otherwise, repeated scrapes during a
        database outage would occupy all of the web server's threads.
        """
        aliases = [self.using] if self.using else iter_queue_databases() or [get_queue_database()]
        key = ",".join(aliases)
        lock = self._locks.setdefault(key, threading.Lock())
        if not lock.acquire(timeout=CACHE_SECONDS):
            raise TimeoutError
        try:
            cached_at, snapshots = self._cache.get(key, (None, None))
            if cached_at is None or snapshots is None or time.monotonic() - cached_at > CACHE_SECONDS:
                timeout = timedelta(seconds=CACHE_SECONDS)
                if len(aliases) > 1:
                    # Finish before the requests that are waiting for the lock time out.
                    snapshots = query_databases(_fetch_metrics_data, aliases, timeout=timeout * 0.8)
                else:
                    with atomic_with_statement_timeout(aliases[0], timeout):
                        snapshots = {aliases[0]: _fetch_metrics_data(aliases[0])}
                self._cache[key] = time.monotonic(), snapshots
            return snapshots
        finally:
            lock.release()


def _fetch_metrics_data(using: str) -> MetricsData:
    return overview(using=using), fetch_worker_demand_by_queue(using=using)
