"""Audit libraries print any model instance, including one that has been deleted."""

import pytest
from django.apps import apps


@pytest.mark.parametrize("model", list(apps.get_app_config("django_pgqueue").get_models()))
def test_str_returns_text_without_a_primary_key(model) -> None:
    instance = model()
    setattr(instance, model._meta.pk.attname, None)  # As delete() does.
    assert isinstance(instance.__str__(), str)
