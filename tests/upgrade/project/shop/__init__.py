"""A site that runs on both the released and the current package, so it may use only what both have."""

from .celery import app as celery_app

__all__ = ["celery_app"]
