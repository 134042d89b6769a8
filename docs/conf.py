"""Builds the pages: `.venv/bin/sphinx-build -W docs build/docs`."""

import os
import sys
from pathlib import Path

ROOT = Path(__file__).parent.parent
sys.path.insert(0, str(ROOT))
os.environ["DJANGO_SETTINGS_MODULE"] = "testproject.settings"

import django  # noqa: E402

import django_pgqueue  # noqa: E402

django.setup()

project = "django_pgqueue"
release = version = django_pgqueue.__version__
copyright = "the authors of django_pgqueue"
language = "en"

extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon", "sphinx_copybutton"]
exclude_patterns = ["evidence"]

myst_heading_anchors = 4

# Docstrings have `code` in single quotes, as Markdown does.
default_role = "code"
autodoc_member_order = "bysource"
autodoc_typehints = "signature"
autodoc_typehints_format = "fully-qualified"

html_theme = "furo"
html_title = f"django_pgqueue {release}"
html_show_sourcelink = False
