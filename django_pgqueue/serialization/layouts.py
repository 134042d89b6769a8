"""Record and restore the order of a value's dictionaries, and the types of their keys. `serialization` calls this.

PostgreSQL sorts the keys of a JSON object, and JSON turns them into strings. A *layout* is a text that undoes both. It
is stored beside the JSON, which stays as searches and older workers expect it.

A layout has an entry such as `3f09c1a27be4:1,0j` for each set of keys that needs one. The hash identifies the set, so
a table's rows share an entry, and a dictionary whose keys have since been edited has none. The *shape* after it lists
the stored keys' positions in their original order, with a `j` for a key that was a number, a boolean or None. If the
dictionaries with one set of keys differ in shape, the entry lists the shape of each, separated by `|`.

Layouts are stored, so this format must stay readable. A hash can confirm a guess at secret keys, so never display one.
"""

import hashlib
import json
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from .normalization import TYPE_TAG


class _Keys(NamedTuple):
    """The keys of one dictionary."""

    digest: str
    stored: list[Any]  # In PostgreSQL's order.
    shape: str  # Empty if PostgreSQL returns the keys unchanged.


def describe_layout(value: Any) -> str | None:
    """Return the layout of a normalized value, or None if it needs none."""
    shapes: defaultdict[str, list[str]] = defaultdict(list)
    for _, keys in _iter_dictionaries(value):
        shapes[keys.digest].append(keys.shape)
    entries = (
        f"{digest}:{'|'.join(group) if len({*group}) > 1 else group[0]}"
        for digest, group in shapes.items()
        if any(group)
    )
    return " ".join(entries) or None


def restore_layout(value: Any, layout: object) -> Any:
    """Give the dictionaries in a decoded value their original keys, in place, and return the value.

    Entries that do not fit the value are ignored, because SQL or an older worker may have replaced it.
    """
    if not isinstance(layout, str):
        return value
    entries = dict(entry.partition(":")[::2] for entry in layout.split(" "))
    groups: defaultdict[str, list[tuple[dict[Any, Any], _Keys]]] = defaultdict(list)
    for dictionary, keys in _iter_dictionaries(value):
        if keys.digest in entries:
            groups[keys.digest].append((dictionary, keys))
    for digest, group in groups.items():
        shapes = entries[digest].split("|")
        if len(shapes) not in (1, len(group)):
            continue
        previous, pairs = None, None
        for (dictionary, keys), shape in zip(group, shapes * (len(group) // len(shapes)), strict=True):
            if (keys, shape) != previous:
                previous, pairs = (keys, shape), _parse_shape(shape, keys.stored)
            if pairs:
                dictionary.update([(original, dictionary.pop(stored)) for stored, original in pairs])
    return value


def format_key(key: Any) -> str:
    """Return a key of a normalized dictionary as JSON writes it."""
    return key if isinstance(key, str) else json.dumps(key)


def format_keys(value: Any) -> Any:
    """Return a copy of a normalized value in which all keys are strings."""
    if type(value) is dict:
        return {format_key(key): format_keys(item) for key, item in value.items()}
    return [*map(format_keys, value)] if type(value) is list else value


def _iter_dictionaries(value: Any) -> Iterator[tuple[dict[Any, Any], _Keys]]:
    """Yield the dictionaries in a value, in an order that is the same before and after it is stored."""
    known: dict[tuple[Any, ...], _Keys] = {}
    stack = [value]
    while stack:
        container = stack.pop()
        items: Iterable[Any] = container if type(container) is list else ()
        if type(container) is dict:
            keys = known.get(names := tuple(container))
            if keys is None:
                keys = _read_keys(names)
                if "j" not in keys.shape:  # As keys of `known`, 1, 1.0 and True would be equal.
                    known[names] = keys
            yield container, keys
            items = map(container.__getitem__, keys.stored)
        stack += [item for item in items if type(item) is dict or type(item) is list]


def _read_keys(names: tuple[Any, ...]) -> _Keys:
    texts = [
        (f"{text}_" if text.startswith(TYPE_TAG) else text).encode() for text in map(format_key, names)
    ]  # As `to_tagged_json()` escapes them.
    order = sorted(range(len(names)), key=lambda index: (len(texts[index]), texts[index]))
    digest = hashlib.blake2b(b"\0".join([texts[index] for index in order]), digest_size=6).hexdigest()
    parts = [""] * len(names)
    for position, index in enumerate(order):
        parts[index] = str(position) if isinstance(names[index], str) else f"{position}j"
    is_unchanged = parts == [*map(str, range(len(names)))]
    return _Keys(digest, [names[index] for index in order], "" if is_unchanged else ",".join(parts))


def _parse_shape(shape: str, stored: list[str]) -> list[tuple[str, Any]] | None:
    """Return each stored key with its original, in the original order, or None if the shape does not fit the keys."""
    pairs = []
    with suppress(IndexError, RecursionError, TypeError, ValueError):
        for part in shape.split(","):
            key = stored[int(part.removesuffix("j"))]
            pairs.append((key, json.loads(key) if part.endswith("j") else key))
        if len(pairs) == len(stored) == len(dict(pairs)) == len({original for _, original in pairs}):
            return pairs
    return None
