"""Copy a value into JSON's types, as `django.tasks` does, and refuse what PostgreSQL cannot store.

`serialization` calls `Normalizer`. JSON repeats a shared object for each reference to it, so a small value such as
`[[0] * 30000] * 30000` can need gigabytes. The copy therefore stops as soon as its JSON is certain to be too large.
"""

import json
import math
import re
import sys
from collections.abc import Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from django.utils.functional import Promise

from ..exceptions import InvalidPayload, UnsupportedType

EXTENDED_TYPES = (UUID, Decimal, datetime, date, time, timedelta)
TYPE_TAG = "__pgqueue_type__"  # The key that marks a stored value of these types.
SURROGATE = re.compile("[\ud800-\udfff]")
LARGE_FLOAT = 1e16  # From here, Python writes an exponent, but the stored JSON has every digit.
_MIN_TAG_BYTES = 38  # The object around a value of an extended type.
# Beyond this size, the most recent lists and dictionaries are remembered, so that a shared one is copied only once.
_REMEMBER_AFTER_BYTES = 64 * 1024
_MAX_REMEMBERED = 1024
MAX_DEPTH = 100
MAX_ERROR_PATH_CHARS = 200
_SUPPORTED_TYPES_HINT = (
    "JSON supports str, int, float, bool, None, list and dict. The arguments and results of tasks declared with "
    "django_pgqueue.task can also contain UUID, Decimal, datetime, date, time and timedelta. "
    "Pass a reference (a primary key) or convert it first"
)


class _NormalizationError(Exception):
    """Raised internally when an item in a nested list or dictionary cannot be stored as JSON.

    Each enclosing container adds its index or key to `path_segments`, so that the message can locate the
    item.
    """

    def __init__(self, text: str, kind: type[InvalidPayload] = InvalidPayload) -> None:
        super().__init__(text)
        self.text = text  # Contains {} as a placeholder for the item's path.
        self.kind = kind
        self.path_segments: list[str] = []

    def to_payload_error(self, path: str) -> InvalidPayload:
        """Convert this error to an `InvalidPayload` that locates the invalid item, such as `args[0]`."""
        full_path = path + "".join(reversed(self.path_segments))
        return self.kind(
            self.text.replace(
                "{}",
                full_path
                if len(full_path) <= MAX_ERROR_PATH_CHARS
                else f"{full_path[:MAX_ERROR_PATH_CHARS]}…",
                1,
            )
        )


class SizeExceeded(Exception):
    """Raised when a value takes at least `size` bytes of JSON, which is over the limit. Callers word the error."""

    def __init__(self, size: int) -> None:
        super().__init__(size)
        self.size = size


class Normalizer:
    """Copies values that share one size limit, such as a call's positional and keyword arguments.

    It counts a lower bound of their size as JSON, so the caller must still check the size of the encoded text.
    With `keep_keys`, keys that are numbers, booleans or None are left for the JSON encoder to convert.
    """

    __slots__ = ("_copies", "_extended_types", "_keep_keys", "_max_bytes", "_size")

    def __init__(self, max_bytes: int, extended_types: bool, *, keep_keys: bool = False) -> None:
        self._keep_keys = keep_keys
        self._max_bytes = max_bytes
        self._extended_types = extended_types
        self._size = 0
        # (copy, size, depth, original) by the original's ID, which stays unique while the original is alive.
        self._copies: dict[int, tuple[Any, int, int, Any]] = {}

    def normalize(self, value: Any, path: str, depth: int = 0, hide_keys: bool = False) -> Any:
        """Return the copy. Raise SizeExceeded, or an InvalidPayload that locates an invalid item within `path`."""
        try:
            return self._copy(value, depth)
        except _NormalizationError as error:
            if hide_keys and len(error.path_segments) > 1:  # The path may be inside a sensitive argument.
                error.path_segments[:-1] = ["[…]"]
            raise error.to_payload_error(path) from None

    def _copy(self, value: Any, depth: int) -> Any:
        kind = type(value)
        if kind is dict:
            is_mapping = True
        elif kind is list or kind is tuple:
            is_mapping = False
        elif kind in _SCALAR_TYPES or isinstance(value, str | bytes):
            return self._copy_scalar(value)
        elif isinstance(value, Mapping):
            is_mapping = True
        elif isinstance(value, Sequence):
            is_mapping = False
            size = self._size + _get_length(value)  # A huge range is refused without reading it.
            if size > self._max_bytes:
                raise SizeExceeded(size)
        else:
            return self._copy_scalar(value)
        if depth > MAX_DEPTH:
            raise _NormalizationError(f"{{}} is nested more than {MAX_DEPTH} levels deep")
        start = self._size
        if start < _REMEMBER_AFTER_BYTES:
            return self._copy_dict(value, depth + 1) if is_mapping else self._copy_list(value, depth + 1)
        copies, value_id = self._copies, id(value)
        if value_id in copies and (known := copies[value_id])[2] >= depth:
            self._count(known[1])
            return known[0]
        copy = self._copy_dict(value, depth + 1) if is_mapping else self._copy_list(value, depth + 1)
        if len(copies) >= _MAX_REMEMBERED:
            copies.clear()
        copies[value_id] = copy, self._size - start, depth, value
        return copy

    # These two loops handle the most common items themselves, because a call for each item would double their time.
    # An item's size includes its comma, and an integer has a digit for at most every four bits.

    def _copy_list(self, value: Sequence[Any], depth: int) -> list[Any]:
        copy: list[Any] = []
        size, max_bytes = self._size + 1, self._max_bytes
        try:
            for item in value:
                kind = type(item)
                if kind is int:
                    size += (item.bit_length() >> 2 or 1) + 1
                elif kind is str and item.isascii() and "\x00" not in item:
                    size += len(item) + 3
                elif item is None or kind is bool or (kind is float and -LARGE_FLOAT < item < LARGE_FLOAT):
                    size += 4
                else:
                    self._size = size + 1
                    item = self._copy(item, depth)
                    size = self._size
                if size > max_bytes:
                    raise SizeExceeded(size)
                copy.append(item)
        except _NormalizationError as error:
            error.path_segments.append(f"[{len(copy)}]")
            raise
        self._size = size
        return copy

    def _copy_dict(self, value: Mapping[Any, Any], depth: int) -> dict[Any, Any]:
        copy: dict[Any, Any] = {}
        originals: dict[str, Any] | None = None
        size, max_bytes = self._size + 1, self._max_bytes
        for key, item in value.items():
            if type(key) is not str or not key.isascii() or "\x00" in key:
                original, key = key, _normalize_key(key)
                if self._keep_keys and not isinstance(original, str | bytes):
                    originals = originals or {}
                    originals[key] = original
            kind = type(item)
            if kind is str and item.isascii() and "\x00" not in item:
                size += len(key) + len(item) + 6
            elif kind is int:
                size += len(key) + (item.bit_length() >> 2) + 4
            elif item is None or kind is bool or (kind is float and -LARGE_FLOAT < item < LARGE_FLOAT):
                size += len(key) + 7
            else:
                self._size = size + len(key) + 4
                try:
                    item = self._copy(item, depth)
                except _NormalizationError as error:
                    error.path_segments.append(f"[{key!r}]")
                    raise
                size = self._size
            if size > max_bytes:
                raise SizeExceeded(size)
            copy[key] = item
        if len(copy) != len(value):
            raise _NormalizationError(
                "{} has two keys that become the same string in JSON, such as 1 and '1'"
            )
        self._size = size
        return {originals.get(key, key): item for key, item in copy.items()} if originals else copy

    def _copy_scalar(self, value: Any) -> Any:
        if isinstance(value, str):
            self._count(len(value) + 2)
            return _validate_text(value)
        if self._extended_types and isinstance(value, EXTENDED_TYPES):
            if isinstance(value, datetime) and value != value:  # pandas's NaT would be stored as the year 1.
                raise _NormalizationError("{} is a missing date (NaT); use None instead")
            is_decimal = issubclass(type(value), Decimal)  # isinstance() also accepts a lazy object.
            self._count(_MIN_TAG_BYTES + (len(Decimal.__str__(value)) if is_decimal else 0))
            return value
        match value:
            case None:
                return value
            case bytes():
                self._count(len(value) + 2)
                return _validate_text(_decode_utf8(value))
            case float():
                self._count(int(math.log10(abs(_validate_float(value)) + 1)))
                return value
            case int():
                self._count(value.bit_length() >> 2)
                return value
            case Promise() if self._extended_types:  # For example, from gettext_lazy() or reverse_lazy().
                return self._copy_scalar(str(value))
        raise _NormalizationError(
            f"Unsupported type: {type(value)}: {{}} is a {get_class_path(value)}; {_SUPPORTED_TYPES_HINT}",
            UnsupportedType,
        )

    def _count(self, size: int) -> None:
        self._size += size
        if self._size > self._max_bytes:
            raise SizeExceeded(self._size)


_SCALAR_TYPES = frozenset({str, int, float, bool, *EXTENDED_TYPES})


def _get_length(value: Sequence[Any]) -> int:
    try:
        return len(value)
    except OverflowError:
        return sys.maxsize


def _normalize_key(key: Any) -> str:
    """Convert a dictionary key to a string, as JSON does for numbers, booleans and None."""
    match key:
        case bytes():
            key = _decode_utf8(key)
        case None | bool() | int() | float():
            try:
                return json.dumps(key, allow_nan=False)
            except ValueError as error:
                raise _NormalizationError(f"{{}} has a key that JSON cannot represent: {error}") from None
    if not isinstance(key, str):
        problem = f"{{}} has an invalid key; JSON keys are str, not {get_class_path(key)}"
        raise _NormalizationError(f"Unsupported type: {type(key)}: {problem}", UnsupportedType)
    return _validate_text(key, "a key of {}")


def _decode_utf8(value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError:
        raise _NormalizationError(
            f"Unsupported value: {type(value)}: {{}} is not UTF-8; encode it as text first"
        ) from None


def _validate_float(value: float) -> float:
    if not math.isfinite(value):
        raise _NormalizationError(f"{{}} is {value}, which JSON cannot represent")
    return value


def _validate_text(text: str, location: str = "{}") -> str:
    if "\x00" in text:
        raise _NormalizationError(f"{location} contains a NUL character, which PostgreSQL cannot store")
    if not text.isascii() and SURROGATE.search(text):
        raise _NormalizationError(f"{location} contains a lone surrogate, which is not valid Unicode text")
    return text


def get_class_path(value: object) -> str:
    """Return the full name of a value's class."""
    return f"{type(value).__module__}.{type(value).__qualname__}"
