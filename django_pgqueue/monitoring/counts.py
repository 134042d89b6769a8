"""Count jobs for the admin, the management commands and the metrics, so that they all agree."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from django.db.models import QuerySet
from django.utils.formats import number_format
from django.utils.translation import gettext as _

# Counts are exact up to this number.
MAX_COUNT = 100_000


@dataclass(frozen=True, slots=True)
class CappedCount:
    """A number of rows. As text, it is "4,850", "100,000+" or "unknown".

    Attributes:
        value: The number, or None if counting timed out. Above MAX_COUNT, it is a lower bound.
    """

    value: int | None

    def __str__(self) -> str:
        if self.value is None:
            return _("unknown")
        number = number_format(min(self.value, MAX_COUNT), use_l10n=True, force_grouping=True)
        return f"{number}+" if self.value > MAX_COUNT else number


def count_rows(rows: QuerySet[Any]) -> int:
    """Count the rows, and stop at one more than MAX_COUNT."""
    return rows.order_by().values("pk")[: MAX_COUNT + 1].count()
