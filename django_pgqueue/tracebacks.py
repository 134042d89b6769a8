"""The text of an exception with its traceback, as Python writes it, at a small part of the cost."""

from __future__ import annotations

import traceback
from types import CodeType, TracebackType
from typing import Any

# Jobs that fail do so in few places, again and again. To look up the source of each frame, and to mark what in its line
# has failed, takes Python 3.13 a millisecond.
MOST_KEPT = 500
LONGEST_KEPT = 50  # frames
_kept: dict[tuple[int, ...], tuple[list[CodeType], _Lines]] = {}


class _Lines(traceback.StackSummary):
    """The frames of one traceback, as the text that they have: one item."""

    def format(self, **kwargs: Any) -> list[str]:
        return list(self)  # type: ignore[arg-type]


def text_of(error: BaseException) -> str:
    """Return what `traceback.format_exception` does, as one text. Raises whatever the exception's own methods do."""
    whole = traceback.TracebackException(type(error), error, error.__traceback__, limit=0, compact=True)
    todo: list[tuple[Any, Any]] = [(whole, error)]
    while todo:
        shown, one = todo.pop()
        if one.__traceback__ is not None:
            shown.stack = _lines_of(one.__traceback__)
        if shown.__cause__ is not None:
            todo.append((shown.__cause__, one.__cause__))
        if shown.__context__ is not None:
            todo.append((shown.__context__, one.__context__))
        if shown.exceptions is not None:
            todo += zip(shown.exceptions, one.exceptions, strict=True)
    return "".join(whole.format())


def get_builtin_attribute(error: BaseException, name: str) -> Any:
    """Return `__traceback__`, `__cause__` or `__context__` as Python stored it, bypassing any override."""
    return getattr(BaseException, name).__get__(error)


def get_group_members(error: BaseException) -> tuple[BaseException, ...]:
    """Return the members of an exception group, bypassing any override. Other exceptions have none."""
    descriptor: Any = BaseExceptionGroup.exceptions
    return descriptor.__get__(error) if issubclass(type(error), BaseExceptionGroup) else ()


def format_plain_stack(error: BaseException) -> str:
    """Return the file, line number and function of each frame, without calling the exception or reading source."""
    return "Traceback (most recent call last):\n" + "".join(
        f'  File "{frame.f_code.co_filename}", line {line}, in {frame.f_code.co_name}\n'
        for frame, line in traceback.walk_tb(get_builtin_attribute(error, "__traceback__"))
    )


def _lines_of(first: TracebackType) -> _Lines:
    codes: list[CodeType] = []
    places: list[int] = []
    each: TracebackType | None = first
    while each is not None:
        code = each.tb_frame.f_code
        codes.append(code)
        places += id(code), each.tb_lasti
        each = each.tb_next
    known = _kept.get(key := tuple(places))
    if known is not None:
        return known[1]
    lines = _Lines(["".join(traceback.extract_tb(first).format())])  # type: ignore[list-item]
    if len(codes) <= LONGEST_KEPT:
        if len(_kept) >= MOST_KEPT:
            _kept.clear()
        _kept[key] = codes, lines  # with the code, or its id may be that of another one later
    return lines
