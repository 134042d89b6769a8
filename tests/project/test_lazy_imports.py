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
