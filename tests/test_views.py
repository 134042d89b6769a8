"""Tests for the authentication, caching and error handling of the Prometheus metrics view."""

import threading
from collections.abc import Iterator
from typing import Any

import pytest
from django.contrib.auth.models import AnonymousUser, Permission, User
from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError
from django.http import HttpResponse
from django.test import RequestFactory

from django_pgqueue import views
from django_pgqueue.models import Job
from django_pgqueue.views import MetricsView

pytestmark = pytest.mark.django_db


@pytest.fixture(autouse=True)
def clear_metrics_cache() -> Iterator[None]:
    """Clear the view's cache before and after each test."""
    MetricsView._cache.clear()
    yield
    MetricsView._cache.clear()


def get(*, user: Any = None, authorization: str | None = None, token: str | None = "s3cret") -> HttpResponse:
    """Send a GET request to MetricsView and return the response."""
    request = RequestFactory().get("/", headers={"Authorization": authorization} if authorization else {})
    request.user = user or AnonymousUser()
    return MetricsView.as_view(token=token)(request)  # type: ignore[return-value]


def test_valid_token_returns_metrics() -> None:
    Job.objects.create(task="shop.tasks.send", queue="emails")
    response = get(authorization="Bearer s3cret")
    assert response.status_code == 200
    assert response["Content-Type"].startswith("text/plain; version=")
    assert 'pgqueue_jobs{queue="emails",state="ready"} 1.0' in response.content.decode()


@pytest.mark.parametrize(
    ("authorization", "token"), [("bearer  s3cret", "s3cret"), ("Bearer s3cret", "s3cret\n")]
)
def test_case_of_the_scheme_and_spaces_around_the_token_are_ignored(authorization, token):
    assert get(authorization=authorization, token=token).status_code == 200


@pytest.mark.parametrize(
    "authorization", [None, "Bearer", "Bearer ", "Bearer None", "s3cret", "Bearer s3creté"]
)
@pytest.mark.parametrize("token", ["s3cret", None])
def test_missing_or_invalid_token_returns_401(authorization: str | None, token: str | None) -> None:
    response = get(authorization=authorization, token=token)
    assert response.status_code == 401
    assert b"pgqueue_" not in response.content


def test_staff_need_the_permission_to_view_jobs() -> None:
    user = User.objects.create(username="anna", is_staff=True)
    assert get(user=user).status_code == 401
    user.user_permissions.add(Permission.objects.get(codename="view_job"))
    user = User.objects.get()  # Reload to clear the permission cache.
    assert get(user=user, token=None).status_code == 200
    user.is_staff = False
    assert get(user=user).status_code == 401


def test_repeated_requests_use_cached_metrics(django_assert_num_queries: Any) -> None:
    first = get(authorization="Bearer s3cret").content
    Job.objects.create(task="shop.tasks.send", queue="emails")
    with django_assert_num_queries(0):
        assert get(authorization="Bearer s3cret").content == first


def test_database_error_returns_503(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(**kwargs: Any) -> None:
        raise OperationalError("could not connect to 10.0.0.7")

    monkeypatch.setattr(views, "overview", fail)
    response = get(authorization="Bearer s3cret")
    assert (response.status_code, response.content) == (503, b"The database is unavailable.\n")


@pytest.mark.parametrize("hanging, status", [("default", 503), ("other", 200)])
def test_hung_metrics_query_does_not_affect_metrics_of_other_databases(
    monkeypatch: pytest.MonkeyPatch, hanging: str, status: int
) -> None:
    monkeypatch.setattr(views, "CACHE_SECONDS", 0.05)
    with MetricsView._locks.setdefault(hanging, threading.Lock()):
        assert get(authorization="Bearer s3cret").status_code == status
    assert get(authorization="Bearer s3cret").status_code == 200


@pytest.mark.parametrize("token", ["", "\n"])
def test_empty_token_raises_improperly_configured(token) -> None:
    with pytest.raises(ImproperlyConfigured, match="The token of MetricsView is empty"):
        MetricsView.as_view(token=token)


def test_missing_metrics_dependency_error_has_install_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(views, "find_spec", lambda name: None)
    with pytest.raises(ImproperlyConfigured, match=r"pip install 'django-pgqueue-leases\[metrics\]'"):
        MetricsView.as_view()


def test_metrics_view_is_exempt_from_login_required_middleware() -> None:
    """Prometheus cannot log in through a form."""
    assert MetricsView.as_view().login_required is False  # type: ignore[attr-defined]
