"""The view for Prometheus: how the whole queue fares. A project gives it a URL of its own."""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from importlib.util import find_spec
from typing import Any, ClassVar

from django.contrib.auth.decorators import login_not_required
from django.core.exceptions import ImproperlyConfigured
from django.db import DatabaseError, InterfaceError
from django.http import HttpRequest, HttpResponse, HttpResponseBase
from django.utils.decorators import classonlymethod, method_decorator
from django.views import View

from .db.connections import limited
from .db.routing import queue_database
from .operations import Overview, overview

TEXT_CONTENT_TYPE = "text/plain; charset=utf-8"
PERMISSION = "django_pgqueue.view_job"
# The overview is made at most once in so many seconds and process, whoever asks.
CACHE_SECONDS = 5.0


class MetricsView(View):
    """Serves the overview's numbers, to whoever brings the `token`, and to staff who may view jobs.

    `path("metrics/", MetricsView.as_view(token=...))`. Raises ImproperlyConfigured for an empty token, as an
    empty variable of the environment gives, and without `prometheus_client`.
    """

    http_method_names = ["get", "head", "options"]
    token: str | None = None
    using: str | None = None
    _cache: ClassVar[dict[str, tuple[float, Overview]]] = {}
    _locks: ClassVar[dict[str, threading.Lock]] = {}  # one for each database: one that hangs stops no other

    @classonlymethod
    def as_view(cls, **initkwargs: Any) -> Callable[..., HttpResponseBase]:
        """Return the view."""
        if initkwargs.get("token", cls.token) == "":
            raise ImproperlyConfigured("the token of MetricsView is empty; leave it out to let in only staff")
        if find_spec("prometheus_client") is None:
            raise ImproperlyConfigured(
                "MetricsView needs prometheus_client: pip install 'django-pgqueue-leases[metrics]'"
            )
        return super().as_view(**initkwargs)

    @method_decorator(login_not_required)
    def dispatch(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponseBase:
        """Answer also where the site asks everybody to log in: who may read is judged here."""
        return super().dispatch(request, *args, **kwargs)

    def get(self, request: HttpRequest) -> HttpResponse:
        """Answer with the numbers in the text format that the client accepts."""
        if not self._is_authorized(request):
            text = "For who brings the view's token (Authorization: Bearer …), and for staff who may view jobs.\n"
            return HttpResponse(text, status=401, content_type=TEXT_CONTENT_TYPE, headers={"WWW-Authenticate": "Bearer"})
        # Late: most processes of a web server are never asked, and it takes up to 100 ms.
        from .monitoring.prometheus import QueueMetrics, render_metrics

        try:
            snapshot = self._get_cached_overview()
        except (DatabaseError, InterfaceError, TimeoutError):
            return HttpResponse("The database does not answer.\n", status=503, content_type=TEXT_CONTENT_TYPE)
        body, content_type = render_metrics(QueueMetrics(snapshot), accept=request.headers.get("Accept", ""))
        return HttpResponse(body, content_type=content_type, headers={"Cache-Control": "no-store"})

    def _is_authorized(self, request: HttpRequest) -> bool:
        authorization = request.headers.get("Authorization", "")
        if self.token is not None and secrets.compare_digest(authorization.encode(), f"Bearer {self.token}".encode()):
            return True
        user = getattr(request, "user", None)
        return user is not None and user.is_active and user.is_staff and user.has_perm(PERMISSION)

    def _get_cached_overview(self) -> Overview:
        """Return one that is new enough. Raises TimeoutError if somebody else's takes too long, as in an outage.

        Prometheus gives up and comes again: else such requests would take all threads of the site.
        """
        using = queue_database(self.using)
        lock = self._locks.setdefault(using, threading.Lock())
        if not lock.acquire(timeout=CACHE_SECONDS):
            raise TimeoutError
        try:
            cached_at, snapshot = self._cache.get(using, (None, None))
            if cached_at is None or snapshot is None or time.monotonic() - cached_at > CACHE_SECONDS:
                with limited(using, timedelta(seconds=CACHE_SECONDS)):
                    snapshot = overview(using=using)
                self._cache[using] = time.monotonic(), snapshot
            return snapshot
        finally:
            lock.release()
