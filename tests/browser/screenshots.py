"""Generate the screenshots for the README and the documentation from the sample incident.

Pytest collects this file only if it is named explicitly:

`python -m pytest -n0 -m browser tests/browser/screenshots.py`
"""

from __future__ import annotations

from io import BytesIO
from pathlib import Path

import pytest
from PIL import Image

from django_pgqueue.admin.base import ReadOnlyAdmin
from tests.support.incident import Incident

from .checker import DESKTOP, PageChecker

pytestmark = pytest.mark.browser
IMAGES = Path(__file__).parents[2] / "docs" / "images"
COLOURS = 64  # This palette is sufficient and reduces the files to a third of their size.
APP = "/admin/django_pgqueue/"


def test_take_screenshots(
    sample_incident: Incident, checker: PageChecker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Take the screenshots in light mode with the navigation sidebar closed."""
    monkeypatch.setattr(ReadOnlyAdmin, "list_per_page", 12)
    checker.page.set_viewport_size({"width": DESKTOP[0], "height": DESKTOP[1]})
    checker.page.add_init_script("localStorage.setItem('django.admin.navSidebarIsOpen', 'false')")
    IMAGES.mkdir(exist_ok=True)
    for name, address in (
        ("overview", APP),
        ("job", f"{APP}job/{sample_incident.ran_twice}/change/"),
        ("jobs", f"{APP}job/?before={sample_incident.ran_twice + 8}"),
    ):
        checker.open(address)
        taken = Image.open(BytesIO(checker.page.screenshot(animations="disabled")))
        taken.convert("RGB").quantize(COLOURS).save(IMAGES / f"{name}.png", optimize=True)
