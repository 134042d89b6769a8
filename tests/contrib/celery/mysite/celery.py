"""The project's Celery app, and two serializers of its own."""

import json

from celery import Celery
from kombu.serialization import register

app = Celery("mysite")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()

for name in ("reversed", "unaccepted"):
    register(
        name,
        lambda value: json.dumps(value).encode()[::-1],
        lambda data: json.loads(data[::-1]),
        content_type=f"application/x-{name}",
        content_encoding="binary",
    )
