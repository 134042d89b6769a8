"""The model that the ORM job writes."""

from django.db import models
from django.db.models.functions import Now


class Note(models.Model):
    """A row inserted by a job. Each job has a different text, so a repeated text reveals a duplicate."""

    text = models.TextField()
    created_at = models.DateTimeField(db_default=Now())

    def __str__(self) -> str:
        return self.text
