"""How many jobs of one key may be in hand, or start per time."""

from __future__ import annotations

from typing import ClassVar

from django.db import models
from django.db.models import Q
from django.db.models.functions import Now
from django.utils.translation import gettext_lazy as _

from ..constants import MAX_BY, MAX_LIMIT_KEY


class Limit(models.Model):
    """The rule of one key, as its newest job brought it, and its tokens. Workers write it; idle ones are deleted.

    `rate` is in starts per second, and `burst` how many of them may come at once. The `own_*` columns are an
    operator's: each wins over the jobs' rule where it is set. `set_by` and `set_at`
    say who changed them last, and when.
    """

    OWN: ClassVar[tuple[str, ...]] = ("own_concurrency", "own_rate", "own_burst")

    key = models.CharField(_("key"), max_length=MAX_LIMIT_KEY, primary_key=True)
    concurrency = models.IntegerField(_("concurrency"), null=True, blank=True, editable=False)
    rate = models.FloatField(_("rate"), null=True, blank=True, editable=False)
    burst = models.FloatField(_("burst"), null=True, blank=True, editable=False)
    tokens = models.FloatField(_("tokens"), default=0, db_default=0, editable=False)
    refilled_at = models.DateTimeField(_("refilled at"), db_default=Now(), editable=False)
    job_id = models.BigIntegerField(_("job id"), null=True, blank=True, editable=False)  # whose rule it is
    ruled_at = models.DateTimeField(_("ruled at"), db_default=Now(), editable=False)  # since when
    own_concurrency = models.IntegerField(
        _("concurrency set here"), null=True, blank=True, help_text=_("0 admits nothing more.")
    )
    own_rate = models.FloatField(_("rate set here"), null=True, blank=True, help_text=_("Starts per second."))
    own_burst = models.FloatField(_("burst set here"), null=True, blank=True)
    set_by = models.CharField(_("set by"), max_length=MAX_BY, blank=True, db_default="", editable=False)
    set_at = models.DateTimeField(_("set at"), null=True, blank=True, editable=False)

    class Meta:
        required_db_vendor = "postgresql"
        verbose_name = _("limit")
        verbose_name_plural = _("limits")
        constraints = [
            models.CheckConstraint(
                name="pgqueue_limit_numbers",
                condition=(Q(own_concurrency__isnull=True) | Q(own_concurrency__gte=0))
                & (Q(own_rate__isnull=True) | Q(own_rate__gt=0))
                & (Q(own_burst__isnull=True) | Q(own_burst__gte=1)),
            )
        ]

    def __str__(self) -> str:
        return self.key

    @property
    def is_set(self) -> bool:
        """Whether an operator's number holds."""
        return any(getattr(self, name) is not None for name in self.OWN)
