"""Tell whether two calls are equal, without keeping their arguments alive.

`usage` compares the calls that share a `once()` name, and `direct_call` recognizes a call in a later attempt. A loop
can pass gigabytes through `once()`, or change one dictionary for each call, so data is reduced to a digest at once.
"""

from __future__ import annotations

import dataclasses
import decimal
import hashlib
import weakref
from collections import deque
from collections.abc import Callable
from datetime import date, time, timedelta
from enum import Enum
from functools import partial
from pathlib import PurePath
from types import MappingProxyType, MethodType
from typing import Any, NamedTuple
from uuid import UUID

from asgiref.sync import AsyncToSync, SyncToAsync
from django.db.models import Model
from django.utils.duration import duration_iso_string
from django.utils.functional import Promise

from ...current_job import reraise_interruption

_MAX_DEPTH = 120
_EXACT = decimal.Context(prec=decimal.MAX_PREC, Emax=decimal.MAX_EMAX, Emin=decimal.MIN_EMIN, traps=[])
# Idempotency keys are derived from these names and formats, so they must never change.
_FORMATS: tuple[tuple[str, Any, Callable[[Any], str | bytes]], ...] = (
    ("text", str, str.__str__),
    ("text", Promise, str),
    ("bool", bool, str),
    ("number", int, hex),
    ("number", float, lambda value: hex(int(value)) if value.is_integer() else value.hex()),
    ("none", type(None), str),
    ("bytes", bytes | bytearray | memoryview, bytes),
    ("decimal", decimal.Decimal, lambda value: _EXACT.to_sci_string(_EXACT.normalize(value))),
    ("uuid", UUID, UUID.__str__),
    ("time", date | time, lambda value: value.isoformat()),
    ("duration", timedelta, duration_iso_string),
    ("path", PurePath, PurePath.as_posix),
)


class Fingerprint(NamedTuple):
    """What a value was when it was read. Equal values have equal fingerprints.

    Attributes:
        digest: A hash of the value's data, which is the same in every process.
        objects: The other objects in the value, such as functions and clients. Only this process can compare them.
    """

    digest: bytes
    objects: list[_Reference]


def take_fingerprint(value: object) -> Fingerprint:
    """Return the fingerprint of any value. A saved model instance counts as its primary key."""
    reader = _Reader()
    return Fingerprint(reader.read(value, 0), reader.objects)


class _Reference:
    """Compares an object by identity or with `==`. In the first case, it keeps the object alive only if it must."""

    def __init__(self, value: Any, *, by_identity: bool) -> None:
        self._by_identity = by_identity
        self._get: Callable[[], Any]
        try:
            self._get = weakref.ref(value) if by_identity else lambda: value
        except TypeError:
            self._get = lambda: value

    __hash__ = None  # type: ignore[assignment]

    def __eq__(self, other: Any) -> bool:
        first, second = self._get(), other._get()
        if first is second or self._by_identity:
            return first is second and first is not None
        try:
            return bool(first == second)
        except Exception as error:
            reraise_interruption(error)
            return False


class _Reader:
    """Reads one value. It uses `type()`, because `isinstance()` would evaluate a lazy object."""

    def __init__(self) -> None:
        self.objects: list[_Reference] = []
        self._seen: dict[int, tuple[bytes, object]] = {}  # Holding the object keeps its ID unique.

    def read(self, value: Any, depth: int) -> bytes:
        kind = type(value)
        for name, types, format_value in _FORMATS:
            if issubclass(kind, types):
                return _hash(name, format_value(value))
        if id(value) in self._seen:
            return self._seen[id(value)][0]
        count = len(self.objects)
        self._seen[id(value)] = b"cycle", value
        digest = self._read_parts(value, depth + 1) if depth < _MAX_DEPTH else self._refer(value)
        if len(self.objects) == count:
            self._seen[id(value)] = digest, value
        else:  # Each occurrence of an object needs its own reference.
            del self._seen[id(value)]
        return digest

    def _read_parts(self, value: Any, depth: int) -> bytes:
        kind, read = type(value), partial(self.read, depth=depth)
        if issubclass(kind, list | tuple | deque):
            return _hash("list", b"".join(map(read, value)))
        if issubclass(kind, dict):
            items = sorted(((read(key), item) for key, item in dict.items(value)), key=lambda pair: pair[0])
            return _hash("dict", b"".join([key + read(item) for key, item in items]))
        if issubclass(kind, MappingProxyType | frozendict):
            return read(dict(value))
        if kind is range:
            return _hash("range", read([value.start, value.stop, value.step]))
        if issubclass(kind, set | frozenset):
            return _hash("set", b"".join(sorted(map(read, value))))
        if issubclass(kind, Model) and not value._state.adding and value.pk is not None:
            return _hash("model", read([value._meta.concrete_model._meta.label_lower, value.pk]))
        if issubclass(kind, Enum):
            return _hash("enum", read([kind.__qualname__, value.name]))
        if dataclasses.is_dataclass(kind) and not _lacks_equality(kind):
            fields = {
                each.name: getattr(value, each.name, None)
                for each in dataclasses.fields(kind)
                if each.compare
            }
            return _hash("dataclass", read([kind.__qualname__, fields]))
        if kind is MethodType:  # A method may change its own object, so that object's data is not read.
            owner = value.__self__
            is_model = issubclass(type(owner), Model)
            return _hash("method", read(value.__func__) + (read(owner) if is_model else self._refer(owner)))
        if kind is partial:
            return _hash("partial", read([value.func, value.args, value.keywords]))
        if kind is SyncToAsync or kind is AsyncToSync:
            return read(value.func if kind is SyncToAsync else value.awaitable)
        # For an array or a data frame, `==` is not a boolean.
        return self._refer(value, by_identity=_lacks_equality(kind) or hasattr(kind, "__array__"))

    def _refer(self, value: object, *, by_identity: bool = True) -> bytes:
        self.objects.append(_Reference(value, by_identity=by_identity))
        return _hash("object", "")


def _lacks_equality(kind: Any) -> bool:
    return kind.__eq__ is object.__eq__


def _hash(name: str, data: str | bytes) -> bytes:
    digest = hashlib.blake2b(digest_size=16, person=name.encode())
    digest.update(data.encode(errors="surrogatepass") if isinstance(data, str) else data)
    return digest.digest()
