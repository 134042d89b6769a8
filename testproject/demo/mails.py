"""Read the subjects of the emails that the shop wrote to its `mails` directory."""

import re
from pathlib import Path

from testproject.shop.models import Order


def get_receipt_subject(order: Order) -> str:
    """Return the subject of the order's receipt email."""
    return f"Your receipt for order {order.number}"


def get_delivered_subjects(folder: Path) -> list[str]:
    """Return the sorted subjects of delivered emails. An .eml file has one email; a .log file may have many."""
    texts = [path.read_text() for path in (folder / "mails").glob("*.*") if path.suffix in (".eml", ".log")]
    return sorted(re.findall(r"^Subject: (.*)$", "\n".join(texts), re.MULTILINE))


def get_dropped_subjects(folder: Path) -> list[str]:
    """Return the sorted subjects of the emails that were dropped as duplicates."""
    paths = (folder / "mails").glob("*.dropped")
    return sorted(subject for path in paths for subject in path.read_text().splitlines())
