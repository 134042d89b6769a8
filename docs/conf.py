"""Sphinx configuration. Build the site with `sphinx-build -W docs build/docs`."""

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
smartquotes = False  # Keeps the two hyphens of command options in help texts and docstrings.

# Docstrings mark code with single backticks, as Markdown does.
default_role = "code"
autodoc_member_order = "bysource"
autodoc_typehints = "signature"
autodoc_typehints_format = "fully-qualified"
python_use_unqualified_type_names = True
maximum_signature_line_length = 100
napoleon_numpy_docstring = False
napoleon_use_ivar = True  # Avoids duplicate entries for attributes that autodoc also finds.

html_theme = "furo"
html_title = f"django_pgqueue {release}"
html_show_sourcelink = False
html_search_scorer = str(ROOT / "docs/search_scorer.js")
