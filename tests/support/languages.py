"""Helpers for translation tests: pseudo-localization and message extraction."""

import ast
import re
from collections.abc import Iterator
from contextlib import contextmanager
from gettext import NullTranslations
from html.parser import HTMLParser
from pathlib import Path
from string import ascii_letters

from django.utils.translation import trans_real
from django.utils.translation.template import templatize

import django_pgqueue

PACKAGE = Path(django_pgqueue.__file__).parent
# Fullwidth letters, as in "Ｊｏｂ", have upper and lower case and appear nowhere else in the admin.
FULLWIDTH_LETTERS = str.maketrans({letter: chr(ord(letter) + 0xFEE0) for letter in ascii_letters})
# Format placeholders and markup, which must not be converted.
PLACEHOLDER = re.compile(r"%\(\w+\)[a-z]|%%|%[sd]|\{\w*\}|<[^>]*>|&\w+;")
# HTML attributes that are displayed or read by screen readers.
TEXT_ATTRIBUTES = {"title", "aria-label", "placeholder", "alt", "label", "data-pause", "data-resume"}
IGNORED_TAGS = {"script", "style", "pre", "code", "textarea"}


def to_fullwidth(text: str) -> str:
    """Convert ASCII letters to fullwidth letters, except in placeholders and markup."""
    placeholders = PLACEHOLDER.findall(text)
    words = [part.translate(FULLWIDTH_LETTERS) for part in PLACEHOLDER.split(text)]
    return "".join(part for pair in zip(words, [*placeholders, ""], strict=True) for part in pair)


class FullwidthTranslations(NullTranslations):
    """A pseudo-translation into fullwidth letters, which makes untranslated ASCII text detectable."""

    def gettext(self, message: str) -> str:
        return to_fullwidth(message.rpartition(trans_real.CONTEXT_SEPARATOR)[2])

    def ngettext(self, msgid1: str, msgid2: str, n: int) -> str:
        return self.gettext(msgid1 if n == 1 else msgid2)

    def to_language(self) -> str:
        """Return German, whose number and time formats contain no English words."""
        return "de"


@contextmanager
def fullwidth_translation() -> Iterator[None]:
    """Activate the fullwidth pseudo-translation."""
    before = getattr(trans_real._active, "value", None)
    trans_real._active.value = FullwidthTranslations()
    try:
        yield
    finally:
        del trans_real._active.value
        if before is not None:
            trans_real._active.value = before


class VisibleTextParser(HTMLParser):
    """An HTML parser that collects visible text and screen reader labels."""

    def __init__(self) -> None:
        super().__init__()
        self.texts: list[str] = []
        self._ignored_depth = 0

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = dict(attrs)
        self.texts += [value for name in TEXT_ATTRIBUTES if (value := attributes.get(name))]
        if tag == "input" and attributes.get("type") in ("submit", "button"):
            self.texts.append(attributes.get("value") or "")
        self._ignored_depth += tag in IGNORED_TAGS

    def handle_endtag(self, tag: str) -> None:
        self._ignored_depth -= tag in IGNORED_TAGS

    def handle_data(self, data: str) -> None:
        if not self._ignored_depth and data.strip():
            self.texts.append(" ".join(data.split()))


def extract_visible_text(html: str) -> list[str]:
    """Return the visible text fragments and screen reader labels of an HTML page."""
    reader = VisibleTextParser()
    reader.feed(html)
    return reader.texts


# The argument positions of the context, message and plural for each gettext function.
GETTEXT_FUNCTIONS = {
    **dict.fromkeys(("_", "gettext", "gettext_lazy", "gettext_noop"), (None, 0, None)),
    **dict.fromkeys(("ngettext", "ngettext_lazy"), (None, 0, 1)),
    **dict.fromkeys(("pgettext", "pgettext_lazy"), (0, 1, None)),
    **dict.fromkeys(("npgettext", "npgettext_lazy"), (0, 1, 2)),
}
MessageKey = tuple[str | None, str, str | None]  # context, message, plural
IN_TEMPLATE = re.compile(r"""\bn?p?n?gettext\((?:u(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")(?:, )?|\w+)+\)""")


def find_translatable_messages() -> dict[MessageKey, str]:
    """Map each translatable message in the package to a file that contains it."""
    found: dict[MessageKey, str] = {}
    for path in sorted(PACKAGE.rglob("*.py")):
        found |= dict.fromkeys(_extract_messages(ast.parse(path.read_text())), str(path.relative_to(PACKAGE)))
    for path in sorted(PACKAGE.rglob("*.html")):
        code = "\n".join(call[0] for call in IN_TEMPLATE.finditer(templatize(path.read_text())))
        found |= dict.fromkeys(_extract_messages(ast.parse(code)), str(path.relative_to(PACKAGE)))
    return found


def _extract_messages(tree: ast.AST) -> Iterator[MessageKey]:
    for node in ast.walk(tree):
        if not isinstance(node, ast.Call):
            continue
        name = getattr(node.func, "id", getattr(node.func, "attr", ""))
        if name in GETTEXT_FUNCTIONS:
            context, message, plural = (
                None if place is None or place >= len(node.args) else _get_string_literal(node.args[place])
                for place in GETTEXT_FUNCTIONS[name]
            )
            if message is not None:
                yield context, message, plural


def _get_string_literal(node: ast.expr) -> str | None:
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else None
