"""Test libraries inspect a module's names, also those that it imports lazily."""

import pytest

from tests.support.interpreter import run_python

pytestmark = pytest.mark.slow

SET_UP_WITHOUT_ADMIN = """
import django
from django.conf import settings
settings.configure(
    INSTALLED_APPS=["django_pgqueue"],
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql"}},
    TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates"}],
)
django.setup()
"""


def test_freezegun_works_in_a_project_with_templates_but_no_admin() -> None:
    code = """
import sys, freezegun
from django.template import Template
Template("")
with freezegun.freeze_time():
    print("django.contrib.admin" in sys.modules)
"""
    assert run_python(SET_UP_WITHOUT_ADMIN + code) == "False"


@pytest.mark.nightly_variants
@pytest.mark.parametrize("name", ["asend_answer", "testing.arun_jobs"])
def test_patch_of_an_unused_async_function_can_be_awaited(name: str) -> None:
    code = f"""
import asyncio, django_pgqueue
from unittest import mock
with mock.patch("django_pgqueue.{name}", return_value=1):
    print(asyncio.run(django_pgqueue.{name}()))
print(django_pgqueue.{name}.__name__)
"""
    assert run_python(SET_UP_WITHOUT_ADMIN + code).split() == ["1", name.rpartition(".")[2]]


def test_freezegun_works_in_a_project_without_a_default_backend() -> None:
    code = """
import freezegun, django_pgqueue.backend
with freezegun.freeze_time():
    print("frozen")
"""
    set_up = SET_UP_WITHOUT_ADMIN.replace("    TEMPLATES=", "    TASKS={},\n    TEMPLATES=")
    assert run_python(set_up + code) == "frozen"


SET_UP_WITH_ADMIN = SET_UP_WITHOUT_ADMIN.replace(
    '["django_pgqueue"]',
    '["django.contrib.admin", "django.contrib.auth", "django.contrib.contenttypes", "django_pgqueue"]',
)


def test_start_up_and_admin_urls_do_not_import_the_code_of_the_pages() -> None:
    code = """
import sys
from django.contrib import admin
admin.site.urls
packages = ("jobs", "policies", "monitoring", "operations", "maintenance", "worker")
print([name for name in packages if f"django_pgqueue.{name}" in sys.modules])
"""
    assert run_python(SET_UP_WITH_ADMIN + code) == "[]"


def test_admin_that_is_first_used_while_operations_are_patched_keeps_no_mock() -> None:
    code = """
import sys, freezegun
from unittest import mock
from django_pgqueue import operations
with mock.patch.multiple(operations, **dict.fromkeys(operations.__all__, mock.DEFAULT)):
    import django_pgqueue.admin.dashboard
    with freezegun.freeze_time():  # This resolves every lazy name.
        modules = [module for name, module in sys.modules.items() if name.startswith("django_pgqueue.admin")]
print([name for module in modules for name in dir(module) if isinstance(getattr(module, name), mock.Mock)])
"""
    assert run_python(SET_UP_WITH_ADMIN + code) == "[]"
