"""A Django project that uses Celery as Celery's documentation describes. The pytest process never imports it."""

from .celery import app as celery_app

__all__ = ["celery_app"]
