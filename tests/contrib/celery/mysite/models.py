from django.db import models


class Row(models.Model):
    """A write of a task, which shows whether the task's transaction has committed."""

    key = models.TextField()

    def __str__(self):
        return self.key
