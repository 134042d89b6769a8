from django.conf import settings
from django.db import models


class Record(models.Model):
    """A value that a task reported, and the location of the package that ran the task."""

    label = models.TextField()
    value = models.JSONField()
    package_root = models.TextField()

    def __str__(self) -> str:
        return self.label


def record(label: str, value: object) -> None:
    Record.objects.create(label=label, value=value, package_root=settings.PACKAGE_ROOT)
