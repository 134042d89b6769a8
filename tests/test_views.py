"""The view for Prometheus: who may read it, and what it costs."""

from __future__ import annotations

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
def nothing_kept() -> Iterator[None]:
    """Let each test have the view as after a start."""
    MetricsView._cache.clear()
    yield
    MetricsView._cache.clear()


def get(*, user: Any = None, authorization: str | None = None, token: str | None = "s3cret") -> HttpResponse:
    """Return the view's answer."""
    request = RequestFactory().get("/", headers={"Authorization": authorization} if authorization else {})
    request.user = user or AnonymousUser()
    return MetricsView.as_view(token=token)(request)  # type: ignore[return-value]


def test_the_token_opens_the_view() -> None:
    Job.objects.create(task="shop.tasks.send", queue="emails")
    answer = get(authorization="Bearer s3cret")
    assert answer.status_code == 200
    assert answer["Content-Type"].startswith("text/plain; version=")
    assert 'pgqueue_jobs{queue="emails",state="ready"} 1.0' in answer.content.decode()


@pytest.mark.parametrize(
    "authorization", [None, "Bearer", "Bearer ", "Bearer None", "s3cret", "Bearer s3creté"]
)
@pytest.mark.parametrize("token", ["s3cret", None])
def test_nobody_else_learns_anything(authorization: str | None, token: str | None) -> None:
    answer = get(authorization=authorization, token=token)
    assert answer.status_code == 401
    assert b"pgqueue_" not in answer.content


def test_staff_need_the_permission_to_view_jobs() -> None:
    user = User.objects.create(username="anna", is_staff=True)
    assert get(user=user).status_code == 401
    user.user_permissions.add(Permission.objects.get(codename="view_job"))
    user = User.objects.get()  # it had remembered its permissions
    assert get(user=user, token=None).status_code == 200
    user.is_staff = False
    assert get(user=user).status_code == 401


def test_who_asks_often_gets_the_same_numbers(django_assert_num_queries: Any) -> None:
    first = get(authorization="Bearer s3cret").content
    Job.objects.create(task="shop.tasks.send", queue="emails")
    with django_assert_num_queries(0):
        assert get(authorization="Bearer s3cret").content == first


def test_a_database_that_does_not_answer_is_no_error_of_the_site_s(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(**given: Any) -> None:
        raise OperationalError("could not connect to 10.0.0.7")

    monkeypatch.setattr(views, "overview", fail)
    answer = get(authorization="Bearer s3cret")
    assert (answer.status_code, answer.content) == (503, b"The database is unavailable.\n")


@pytest.mark.parametrize("hanging, status", [("default", 503), ("other", 200)])
def test_who_asks_while_the_overview_hangs_takes_no_thread_for_long(
    monkeypatch: pytest.MonkeyPatch, hanging: str, status: int
) -> None:
    monkeypatch.setattr(views, "CACHE_SECONDS", 0.05)
    with MetricsView._locks.setdefault(hanging, threading.Lock()):
        assert get(authorization="Bearer s3cret").status_code == status
    assert get(authorization="Bearer s3cret").status_code == 200


def test_a_token_that_is_missing_in_the_environment_leaves_no_open_view() -> None:
    with pytest.raises(ImproperlyConfigured, match="The token of MetricsView is empty"):
        MetricsView.as_view(token="")


def test_the_view_names_the_package_that_it_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(views, "find_spec", lambda name: None)
    with pytest.raises(ImproperlyConfigured, match=r"pip install 'django-pgqueue-leases\[metrics\]'"):
        MetricsView.as_view()


def test_the_view_judges_by_itself_behind_a_login_for_every_page() -> None:
    """Prometheus cannot follow a redirect to a form."""
    assert MetricsView.as_view().login_required is False  # type: ignore[attr-defined]
