"""The `Effect` model, which stores the results of `JobContext.once()`."""

from django.db import models
from django.db.models.functions import Now
from django.utils.translation import gettext_lazy as _

from ..constants import MAX_EFFECT_KEY
from .job import Job


class Effect(models.Model):
    """The saved result of a job's external side effect, such as an API call.

    The row is saved only if the worker still owns the job. Later attempts of the job receive the saved
    result instead of repeating the call.
    """

    id = models.BigAutoField(_("id"), primary_key=True)
    job = models.ForeignKey(Job, verbose_name=_("job"), on_delete=models.CASCADE, related_name="effects")
    generation = models.BigIntegerField(_("generation"))
    created_at = models.DateTimeField(_("created at"), db_default=Now())
    key = models.CharField(_("key"), max_length=MAX_EFFECT_KEY)
    result = models.JSONField(_("result"), null=True, blank=True)
    result_layout = models.TextField(_("result layout"), null=True, blank=True, editable=False)  # noqa: DJ001 - null takes no space

    class Meta:
        required_db_vendor = "postgresql"
        verbose_name = _("effect")
        verbose_name_plural = _("effects")
        constraints = [models.UniqueConstraint(fields=["job", "key"], name="pgqueue_effect_key")]

    def __str__(self) -> str:
        return f"{self.key} of job {self.job_id}"
