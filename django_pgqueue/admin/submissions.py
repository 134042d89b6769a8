"""Let a form that is submitted twice, as by a double click, act once. `ReadOnlyAdmin.urls` wraps every view.

Django masks the CSRF token differently on each page, so a request's URL and data identify one submission of one page.
The first request claims the submission, runs the view, and saves the redirect and its messages. A browser shows only
the response to the last request, so every later request waits for that outcome and repeats it.

The claim and the outcome are `Event` rows, which are pruned like other events. Their `job_id` is a negative hash of the
submission, so they belong to no job. Pruning erases the outcome, which can contain a search, after an hour. A lock
could not replace the claim, because an action commits several transactions, and a pooler keeps no session's locks.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import wraps
from typing import Any

from django.contrib import messages
from django.contrib.admin import AdminSite
from django.contrib.messages.storage.base import Message
from django.core import signing
from django.core.exceptions import PermissionDenied
from django.db import DatabaseError, transaction
from django.db.models import QuerySet
from django.db.models.functions import Now
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.urls import reverse
from django.utils.crypto import salted_hmac
from django.utils.safestring import SafeData, mark_safe
from django.utils.translation import gettext as _
from django.views.decorators.debug import sensitive_post_parameters, sensitive_variables

from ..db.routing import get_queue_database
from ..db.sql import fetch_all
from ..models import Event

SUBMITTED, PROCESSED = "form_submitted", "form_processed"  # The values of `Event.kind`.
SALT = "django_pgqueue.admin.submissions"
# Longer than an action's time limit, and shorter than the usual timeout of a web server.
MAX_WAIT_SECONDS = 25.0
POLL_SECONDS = 0.1
# After this time, the user has probably seen the first response, and may believe that the form has acted again.
DOUBLE_CLICK_PERIOD = timedelta(seconds=5)


def with_single_submission(view: Callable[..., HttpResponse], site: AdminSite) -> Callable[..., HttpResponse]:
    """Wrap an admin view so that a repeated POST request gets the first one's redirect and messages."""

    @wraps(view)
    @sensitive_post_parameters()  # A claim can fail before the view has marked its own.
    def wrapper(request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        if not (request.method == "POST" and site.has_permission(request) and _is_from_page(request)):
            return view(request, *args, **kwargs)
        submission = Submission(request)
        deadline = time.monotonic() + MAX_WAIT_SECONDS
        while not submission.claim():
            if response := submission.repeat_outcome():
                return response
            if time.monotonic() >= deadline:
                return _report_unknown_outcome(request)
            time.sleep(POLL_SECONDS)
        return submission.process(lambda: view(request, *args, **kwargs))

    return wrapper


def _is_from_page(request: HttpRequest) -> bool:
    """Return False for a script that sends no token, or the cookie's token, which is the same for all its requests."""
    return request.POST.get("csrfmiddlewaretoken") not in (None, "", request.META.get("CSRF_COOKIE"))


class Submission:
    """One user's submission of one page's form with the same values, which several requests may carry."""

    @sensitive_variables()
    def __init__(self, request: HttpRequest) -> None:
        content = repr((request.user.pk, request.get_full_path(), sorted(request.POST.lists())))
        digest = salted_hmac(SALT, content, algorithm="sha256").digest()
        self._key = -1 - (int.from_bytes(digest[:8]) >> 1)
        self._request = request
        self._using = get_queue_database()

    @property
    def _events(self) -> QuerySet[Event]:
        return Event.objects.using(self._using).filter(job_id=self._key)

    def claim(self) -> bool:
        """Reserve the submission for this request. Return False if another request has it."""
        with transaction.atomic(using=self._using):
            # With ATOMIC_REQUESTS, the lock is held for as long as the claim is uncommitted.
            [(is_locked,)] = fetch_all(
                "SELECT pg_try_advisory_xact_lock(%(key)s::bigint)", {"key": self._key}, self._using
            )
            if not is_locked or self._events.exists():
                return False
            self._add_event(SUBMITTED)
        return True

    def process(self, call_view: Callable[[], HttpResponse]) -> HttpResponse:
        """Call the view and save its outcome. A view that shows a page has not acted, so its claim is released."""
        earlier = len(_peek_messages(self._request))
        try:
            response = call_view()
        except PermissionDenied, Http404:
            self._events.delete()
            raise
        except Exception:  # The view may have committed some changes.
            with suppress(DatabaseError):
                self._add_event(PROCESSED, "error")
            raise
        if isinstance(response, HttpResponseRedirect):
            added = [
                (each.level, str(each.message), isinstance(each.message, SafeData), each.extra_tags)
                for each in _peek_messages(self._request)[earlier:]
            ]
            self._add_event(PROCESSED, signing.dumps([response.url, added], salt=SALT, compress=True))
        else:
            self._events.delete()
        return response

    def repeat_outcome(self) -> HttpResponse | None:
        """Show the first request's messages and return its redirect, or None if that request has not finished."""
        outcome = self._events.filter(kind=PROCESSED).values_list("note", "created_at", Now()).first()
        if outcome is None:
            return None
        note, created_at, now = outcome
        try:
            url, added = signing.loads(note, salt=SALT) if note else (_get_dashboard_url(self._request), [])
        except signing.BadSignature:  # The view raised an exception.
            return _report_unknown_outcome(self._request)
        if now - created_at > DOUBLE_CLICK_PERIOD:  # The old messages may no longer be true.
            messages.warning(
                self._request, _("You have submitted this form before, so it did not act again.")
            )
            return HttpResponseRedirect(url)
        pending = {str(each.message) for each in _peek_messages(self._request)}
        for level, text, is_html, extra_tags in added:
            if text not in pending:  # The first response may have stored its messages.
                message = mark_safe(text) if is_html else text
                messages.add_message(self._request, level, message, extra_tags or "")
        return HttpResponseRedirect(url)

    def _add_event(self, kind: str, note: str = "") -> None:
        Event.objects.using(self._using).create(job_id=self._key, generation=0, kind=kind, note=note)


def _peek_messages(request: HttpRequest) -> list[Message]:
    storage: Any = messages.get_messages(request)
    pending = list(storage)
    storage.used = False
    return pending


def _report_unknown_outcome(request: HttpRequest) -> HttpResponse:
    text = _(
        "You have submitted this form before, and that request has failed or is still running. Check what it has"
        " changed before you try again."
    )
    messages.warning(request, text)
    # The request's own URL may be a button's, which would answer that nothing has changed.
    return HttpResponseRedirect(_get_dashboard_url(request))


def _get_dashboard_url(request: HttpRequest) -> str:
    site_name = request.resolver_match.namespace if request.resolver_match else None
    return reverse("admin:app_list", args=["django_pgqueue"], current_app=site_name)
