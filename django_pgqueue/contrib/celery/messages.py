"""Convert a kombu message to and from the text that a job stores.

The message is not stored as a JSON object, because `jsonb` reorders keys and rejects some strings and numbers.
"""

from base64 import b64decode, b64encode
from collections.abc import Collection, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any

import kombu
from kombu.exceptions import EncodeError
from kombu.utils import json

# The dictionary that kombu passes to a virtual transport: "body", "content-type", "content-encoding", "headers" and
# "properties".
RawMessage = dict[str, Any]


def encode_message(message: RawMessage) -> str:
    """Return a message as JSON text. A binary body is encoded with Base64."""
    body = message["body"]
    if isinstance(body, str) and message["content-encoding"] == "utf-8":
        return str(json.dumps(message))
    data = body.encode() if isinstance(body, str) else body
    return str(json.dumps({**message, "body": b64encode(data).decode(), "body-encoding": "base64"}))


def decode_message(text: str) -> RawMessage:
    """Parse the result of `encode_message()`. The body is not deserialized, so this cannot run code."""
    message: RawMessage = json.loads(text)
    if message.pop("body-encoding", None):
        message["body"] = b64decode(message["body"])
    return message


def refuse_missing_dates(message: RawMessage, body: object) -> None:
    """Raise EncodeError if a message's JSON has turned pandas's NaT into the year 1. `body` is the original value."""
    if message["content-type"] != "application/json":
        return
    text = message["body"]
    if not isinstance(text, str) or "0001-01-01T" in text:  # A compressed body cannot be searched.
        with suppress(TypeError):  # The project has replaced kombu's serializer.
            json.dumps(body, cls=_MissingDateFinder)


class _MissingDateFinder(json.JSONEncoder):
    def default(self, value: Any) -> Any:
        encoded = super().default(value)
        if isinstance(value, datetime) and value != value and "0001-01-01T" in str(encoded):
            raise EncodeError(
                "An argument of the task is a missing date (NaT), which would arrive as the year 1. Use None instead."
            )
        return encoded


def open_message(message: RawMessage, *, accept: Collection[str] | None, redelivered: bool = False) -> Any:
    """Return a `kombu.Message`, whose `payload` deserializes the body if its content type is in `accept`."""
    properties = message["properties"]
    return kombu.Message(
        message["body"],
        content_type=message["content-type"],
        content_encoding=message["content-encoding"],
        accept=accept,
        headers=message["headers"],
        properties=properties,
        delivery_info={**properties["delivery_info"], "redelivered": redelivered},
    )


def list_stamps(stamps: Mapping[str, Any] | None) -> list[str]:
    """Return a "name=value" string for each value of a message's stamps."""
    return [
        f"{name}={value}"
        for name, values in (stamps or {}).items()
        for value in (values if isinstance(values, list | tuple) else [values])
    ]
