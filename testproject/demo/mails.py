"""What the customers have in their inboxes: a shop's folder `mails`, by subject."""

import re
from pathlib import Path

from testproject.shop.models import Order


def get_receipt_subject(order: Order) -> str:
    """Return the subject of the mail that brings the order's receipt."""
    return f"Your receipt for order {order.number}"


def get_delivered_subjects(folder: Path) -> list[str]:
    """Return the subject of each mail: one is in an .eml file, any number in a .log."""
    texts = [path.read_text() for path in (folder / "mails").glob("*.*") if path.suffix in (".eml", ".log")]
    return sorted(re.findall(r"^Subject: (.*)$", "\n".join(texts), re.MULTILINE))


def get_dropped_subjects(folder: Path) -> list[str]:
    """Return the subject of each mail that the receiver dropped as a duplicate."""
    paths = (folder / "mails").glob("*.dropped")
    return sorted(subject for path in paths for subject in path.read_text().splitlines())
