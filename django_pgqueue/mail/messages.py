"""Convert an `EmailMessage` to JSON for the email backend, and back for the job that delivers it.

The fields are stored instead of the rendered MIME message, because backends for HTTP APIs read the fields. Jobs
outlive a deployment, so `decode_message()` must keep reading what earlier releases have stored.
"""

import email.policy
import json
import re
from base64 import b64decode, b64encode
from contextlib import ExitStack
from copy import copy, deepcopy
from datetime import date, datetime, time
from email.header import Header, decode_header
from email.message import Message, MIMEPart
from email.mime.base import MIMEBase
from email.utils import format_datetime
from inspect import isfunction
from os import PathLike, fsdecode
from pathlib import Path
from typing import Any

from django.core.mail import EmailMessage, EmailMultiAlternatives
from django.core.mail import message as django_message
from django.core.mail.backends import console, locmem, smtp
from django.db import connections, transaction
from django.utils.functional import Promise

from ..conf import ensure_aware
from ..conf.email import get_max_email_bytes
from ..current_job import reraise_interruption
from ..exceptions import InvalidPayload
from ..serialization import (
    build_size_error,
    from_tagged_json,
    get_class_path,
    normalize_json,
    reject_oversized_text,
    to_tagged_json,
)
from ..serialization.normalization import SURROGATE

# These send the message as Django renders it. The file backend is a subclass of the console backend.
STANDARD_BACKENDS = (smtp.EmailBackend, console.EmailBackend, locmem.EmailBackend)
TOO_LARGE = "The email is too large. Up to 25 MB fit by default ({})."
_TEXT_FIELDS = ("subject", "body", "from_email")
_ADDRESS_FIELDS = ("to", "cc", "bcc", "reply_to")
_FIELDS = {*_TEXT_FIELDS, *_ADDRESS_FIELDS, "extra_headers", "alternatives", "attachments"}
# These describe a delivery, or are the input from which a subclass has rendered its templates.
_IGNORED_ATTRIBUTES = {"connection", "_connection", "sent_using", "anymail_status", "request", "context"}
# A subclass that overrides one of these would be sent differently from the message that the worker rebuilds.
_RENDERING_METHOD = re.compile(r"message|recipients|_[a-z]\w*")
# PostgreSQL cannot store NUL or surrogates, and JSON needs six bytes for the other control characters.
_UNSUITABLE_FOR_JSON = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff]")


def encode_message(message: EmailMessage, backend_class: type) -> dict[str, Any]:
    """Return a message as JSON data, with a Message-ID and Date for all attempts in `default_headers`.

    For one of the STANDARD_BACKENDS, raise ValueError if the SMTP backend would. Raise InvalidPayload if a part of
    the message cannot be stored.

    An extra attribute that cannot be stored is left out if it is a property, or if `backend_class` is Django's own.
    """
    _check_rendering_methods(type(message))
    max_bytes = get_max_email_bytes()
    # Base64 adds a third to the parts, and escaping can double a property's text.
    spare_bytes = (max_bytes - _check_content_size(message, max_bytes) * 4 // 3) // 2
    requires_attributes = not backend_class.__module__.startswith("django.")
    stored: dict[str, Any] = {
        "subject": None if message.subject is None else _encode(str(message.subject)),
        "body": _encode(message.body, "the body"),
        "from_email": None if message.from_email is None else _encode(str(message.from_email)),
        **{name: [_encode(str(item)) for item in getattr(message, name) if item] for name in _ADDRESS_FIELDS},
        # These are pairs, because PostgreSQL does not preserve the order of an object's keys.
        "headers": [[_encode(name), _encode_header(value)] for name, value in message.extra_headers.items()],
        "alternatives": [
            [_encode(value, "an alternative") for value in item]
            for item in getattr(message, "alternatives", ())
        ],
        "attachments": [_encode_attachment(item) for item in message.attachments],
        "attributes": _encode_attributes(message, max_bytes, spare_bytes, are_required=requires_attributes),
    }
    if issubclass(backend_class, STANDARD_BACKENDS):
        # A subclass of the SMTP backend may replace the addresses, or use SMTPUTF8.
        requires_ascii = smtp.EmailBackend not in backend_class.__mro__[1:]
        _validate_and_render(decode_message(stored), requires_ascii=requires_ascii)
    else:  # A service's API has its own rules, and takes headers that are not text.
        for header, value in zip(stored["headers"], message.extra_headers.values(), strict=True):
            if isinstance(value, int | float | list | tuple | None):
                header[1] = normalize_json(value, "a header", extended_types=True, max_bytes=max_bytes)
    defaults = EmailMessage(from_email="unused@example.com").message()
    header_names = {name.lower() for name in message.extra_headers}
    stored["default_headers"] = [
        [name, str(defaults[name])] for name in ("Date", "Message-ID") if name.lower() not in header_names
    ]
    return stored


def decode_message(stored: dict[str, Any]) -> EmailMultiAlternatives:
    """Rebuild the message that `encode_message()` has stored."""
    message = EmailMultiAlternatives(
        headers={_decode(name): _decode(value) for name, value in stored["headers"]},
        alternatives=[(_decode(content), _decode(mimetype)) for content, mimetype in stored["alternatives"]],
    )
    message.attachments = [_decode_attachment(item) for item in stored["attachments"]]
    # The constructor would replace None, with which some backends use a template's sender, subject or body.
    vars(message).update(
        from_tagged_json(json.loads(stored["attributes"])),
        **{name: _decode(stored[name]) for name in _TEXT_FIELDS},
        **{name: [_decode(item) for item in stored[name]] for name in _ADDRESS_FIELDS},
    )
    return message


def _validate_and_render(message: EmailMessage, *, requires_ascii: bool) -> None:
    """Do what the SMTP backend does before it sends a message, so that the caller gets the same errors."""
    addresses = filter(None, [message.from_email, *message.recipients()])
    backend = smtp.EmailBackend(alias="validation", host="localhost")  # It never connects.
    for address in addresses:
        backend.prep_address(address).encode("ascii" if requires_ascii else "utf-8")  # As smtplib does.
    message.body = message.body or ""
    message.message().as_bytes()


def _check_content_size(message: EmailMessage, max_bytes: int) -> int:
    """Return the size of a message's parts, or refuse it before encoding them copies a shared part for each use."""
    parts = [*getattr(message, "alternatives", ()), *message.attachments]
    values = (value for part in parts if isinstance(part, list | tuple) for value in part)
    if (size := sum(len(value) for value in values if isinstance(value, str | bytes))) > max_bytes:
        error = build_size_error("its parts", size, max_bytes, is_exact=False)
        raise InvalidPayload(TOO_LARGE.format(error))
    return size


def _check_rendering_methods(message_class: type[EmailMessage]) -> None:
    for name in filter(_RENDERING_METHOD.fullmatch, dir(EmailMultiAlternatives)):
        standard = [getattr(base, name, None) for base in (EmailMessage, EmailMultiAlternatives)]
        if isfunction(standard[1]) and getattr(message_class, name, None) not in standard:
            raise InvalidPayload(
                f"{message_class.__qualname__} overrides {name}(), which cannot be stored in a job. Send this"
                " email from a task of your own, through the delivering backend."
            )


def _encode_attributes(message: EmailMessage, max_bytes: int, spare_bytes: int, *, are_required: bool) -> str:
    """Return the other data of a message and its class, such as `content_subtype` or Anymail's `tags`."""
    inherited = {
        name: value
        for base in reversed(type(message).__mro__)
        if base not in EmailMultiAlternatives.__mro__
        for name, value in vars(base).items()
        if not (name.startswith("_") or callable(value))
    }
    encoded = {}
    for name, value in (inherited | vars(message)).items():
        is_unset = isinstance(value, type) and value.__name__ == "UNSET"  # Anymail's marker.
        if is_unset or name in _FIELDS | _IGNORED_ATTRIBUTES:
            continue
        is_property = hasattr(inherited.get(name), "__get__")
        try:
            if is_property:
                value = _read_property(message, name)
            # Anymail interprets this in the current time zone, which can be different in the worker.
            if name == "send_at" and isinstance(value, date):
                value = ensure_aware(
                    value if isinstance(value, datetime) else datetime.combine(value, time.min)
                )
            limit = spare_bytes if is_property else max_bytes
            encoded[name] = normalize_json(value, name, depth=2, extended_types=True, max_bytes=limit)
        except Exception as error:  # A property can raise anything.
            reraise_interruption(error)
            if are_required and not is_property:
                raise InvalidPayload(
                    f"The email's attribute {name} cannot be stored in a job, and the delivering backend may need"
                    " it. Make it plain data, or delete it before you send the message."
                ) from error
    return json.dumps(to_tagged_json(encoded), ensure_ascii=False)  # As text, the keys keep their order.


def _read_property(message: EmailMessage, name: str) -> Any:
    """Read a property so that neither a query that fails nor a value that it caches can break a `send()`."""
    with ExitStack() as savepoints:
        for connection in connections.all(initialized_only=True):
            if connection.in_atomic_block:
                savepoints.enter_context(transaction.atomic(using=connection.alias))
        return getattr(copy(message), name)


def _encode_header(value: object) -> Any:
    reject_oversized_text(value, "An email's header")
    if isinstance(value, list | tuple):
        value = ", ".join(map(str, value))
    return _encode(format_datetime(value) if isinstance(value, datetime) else str(value))


def _encode_attachment(attachment: Any) -> Any:
    if isinstance(attachment, Message):
        return _encode_part(attachment)
    filename, content, mimetype = attachment
    if isinstance(content, EmailMessage):
        content = content.message()
    return [
        # A path stays a path, because the delivering backend decides whether it accepts one.
        {"path": _encode(fsdecode(filename))}
        if isinstance(filename, PathLike)
        else _encode(filename, "an attachment's name"),
        _encode_part(content) if isinstance(content, Message) else _encode(content, "an attachment"),
        _encode(mimetype, "an attachment's type"),
    ]


def _decode_attachment(stored: Any) -> Any:
    return (
        django_message.EmailAttachment(*map(_decode, stored)) if isinstance(stored, list) else _decode(stored)
    )


def _encode_part(part: Any) -> dict[str, Any]:
    """Return a MIME part as JSON data. Its content is usually in base64 already, so it is stored as text."""
    if isinstance(part, MIMEPart):
        data = part.as_bytes(policy=part.policy.clone(max_line_length=None))  # Folding can change a header.
        return {"mime": _encode(data.decode(errors="surrogateescape"))}
    # Rendering a part of Python's legacy API would change its non-ASCII headers and its line endings.
    if part.is_multipart():
        payload = [_encode_part(child) for child in part.get_payload()]
    else:
        unencoded = deepcopy(part)
        unencoded.as_bytes()  # Raises for text without a charset, which get_payload() would garble.
        del unencoded["Content-Transfer-Encoding"]  # So that get_payload() returns the bytes unchanged.
        payload = _encode((unencoded.get_payload(decode=True) or b"").decode(errors="surrogateescape"))
    return {
        "headers": [[name, _encode_legacy_header(value)] for name, value in part.items()],
        "payload": payload,
        "preamble": _encode(part.preamble),
        "epilogue": _encode(part.epilogue),
    }


def _encode_legacy_header(value: str | Header) -> Any:
    if isinstance(value, Header):
        match decode_header(value):
            case [(bytes() as data, "unknown-8bit")]:  # A parsed header with non-ASCII bytes.
                value = data.decode("ascii", "surrogateescape")
    return _encode(str(value))


def _decode_legacy_part(stored: dict[str, Any]) -> MIMEBase:
    part = MIMEBase("application", "octet-stream")
    del part["Content-Type"], part["MIME-Version"]
    for name, stored_value in stored["headers"]:
        value = _decode(stored_value)
        if not value.isascii() and not SURROGATE.search(value):
            value = email.policy.default.header_fetch_parse(name, value)
        part[name] = value
    if isinstance(payload := stored["payload"], list):
        part.set_payload([_decode(child) for child in payload])
    else:
        part.set_payload(_decode(payload).encode(errors="surrogateescape"))
    part.preamble, part.epilogue = _decode(stored["preamble"]), _decode(stored["epilogue"])
    return part


def _encode(value: object, label: str = "a header") -> Any:
    """Return text, bytes or None as JSON data that is at most a third larger than the value."""
    if isinstance(value, bytes | bytearray | memoryview):
        return {"bytes": b64encode(value).decode()}
    if value is None:
        return None
    if not isinstance(value, str | Promise):
        raise InvalidPayload(f"In an email, {label} must be text or bytes, not a {get_class_path(value)}.")
    text = str(value)
    if _UNSUITABLE_FOR_JSON.search(text) or sum(map(text.count, '"\\\n\r\t')) > len(text) / 3:
        return {"text": b64encode(text.encode(errors="surrogatepass")).decode()}
    return text


def _decode(stored: Any) -> Any:
    if not isinstance(stored, dict):
        return stored
    if "payload" in stored:
        return _decode_legacy_part(stored)
    if "mime" in stored:
        data = _decode(stored["mime"]).encode(errors="surrogateescape")
        return email.message_from_bytes(data, policy=email.policy.default)
    if "path" in stored:
        return Path(_decode(stored["path"]))
    if "bytes" in stored:
        return b64decode(stored["bytes"])
    return b64decode(stored["text"]).decode(errors="surrogatepass")
