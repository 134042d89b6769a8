"""The model that database-writing benchmark tasks use."""

from django.db import models


class Note(models.Model):
    """A row inserted by a job. Extra rows reveal jobs that ran twice."""

    text = models.TextField()

    def __str__(self) -> str:
        """Return the note's text."""
        return self.text
