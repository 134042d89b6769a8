"""Sphinx configuration. Build the site with `sphinx-build -W docs build/docs`."""

import re
from pathlib import Path

import django
from django.conf import settings
from sphinx.domains.python import PyClasslike, PyFunction, PyMethod

import django_pgqueue

# Autodoc imports the models, but needs no database. Read the Docs installs only the `docs` extra.
settings.configure(
    INSTALLED_APPS=["django_pgqueue"],
    TASKS={"default": {"BACKEND": "django_pgqueue.backend.PgQueueBackend"}},
)
django.setup()

project = "django_pgqueue"
release = version = django_pgqueue.__version__
copyright = "the authors of django_pgqueue"
language = "en"

extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon", "sphinx_copybutton"]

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
html_search_scorer = str(Path(__file__).with_name("search_scorer.js"))


class ValidSignatures:
    """Rewrite autodoc's signatures as valid Python. Sphinx garbles a signature that it cannot parse."""

    def get_signatures(self):
        signatures = []
        for signature in super().get_signatures():
            signature = re.sub(r"= <[^>]*>", "= ...", signature)  # Defaults such as a dataclass's <factory>
            signature = re.sub(r"\*(args|kwargs): (~?typing\.)?~P\b", r"*\1: P.\1", signature)
            signatures.append(re.sub(r"~P\b", "P", signature))
        return signatures


# Only the package creates these objects, so the arguments of their constructors are private.
PRIVATE_CONSTRUCTORS = {
    "Attempt",
    "Attempts",
    "EnqueueCall",
    "JobContext",
    "OperationResult",
    "PgTask",
    "RunningAttempt",
}


def hide_private_constructor(app, what, name, obj, options, signature, return_annotation):
    if what == "class" and obj.__name__ in PRIVATE_CONSTRUCTORS:
        return "", None


def setup(app):
    app.connect("autodoc-process-signature", hide_private_constructor)
    for name, directive in (("class", PyClasslike), ("function", PyFunction), ("method", PyMethod)):
        subclass = type(directive.__name__, (ValidSignatures, directive), {})
        app.add_directive_to_domain("py", name, subclass, override=True)
