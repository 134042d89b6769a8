"""Hide secrets in job arguments, headers and results before the admin or a command displays them."""

import re
from collections.abc import Callable, Hashable, Mapping
from functools import lru_cache, partial
from typing import Any
from urllib.parse import unquote

from django.views.debug import SafeExceptionReporterFilter

REDACTED = "********"

# Names are normalized to `_word_word_` before matching, so that `auth` does not match `author`. A second
# repetition after `[a-z0-9]*` would make the search quadratic.
SECRET_NAME_RE = re.compile(
    rf"passw|_(?:{SafeExceptionReporterFilter.hidden_settings.pattern}|oauth2?|authentication|bearer|jwt|csrf|xsrf"
    r"|[a-z0-9]*(?:token|passphrase|secret|credential|signature|cookie|authori[sz]ation)"
    r"|(?:api|access|private|secret)key|pwd|passcode|pin|otp|totp|mfa|tan|session|session_?id|dsn|connection_string"
    r"|iban|card_?(?:number|no)|credit_?card|pan|cv[vc]2?|cvn|ssn|social_security_number|tax_id)s?_",
    re.IGNORECASE,
)
# Quantities (`max_tokens`) and lookup keys (`cache_key`) contain sensitive words but are not secrets.
QUANTITY_NAME_RE = re.compile(
    r"^_(?:max|min|num|number_of|total)_|_(?:count|limit|total|length|size|usage|budget)_$"
)
LOOKUP_KEY_RE = re.compile(
    r"_(?:primary|foreign|unique|idempotency|cache|sort|partition|group|object)_keys?(?=_)"
)
WORD_BOUNDARY_RE = re.compile(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])|[\W_]+")
# Matches the credentials in a URL, including the user name, which may be an API key. Anchoring at `://` keeps the
# search linear on long strings.
URL_CREDENTIALS_RE = re.compile(r'(?<=://)(?:[^\s/:@]*:[^\s/]+|[^\s/?#"<>]+)@')
# Matches the start of a parameter in a URL's query or fragment, or in a percent-encoded URL inside another one. A name
# cannot contain a separator, which keeps the search linear.
URL_PARAMETER_RE = re.compile(
    r"(?:[?&#;]|%3F|%2[36])((?:[^\s?&#;=%]|%(?!3[DF]|2[36])){1,200}+)(?:=|%3D)", re.IGNORECASE
)
URL_VALUE_RE = re.compile(r'[^\s&#"<>]+')
# These names are secrets only in a URL: signatures, and OAuth's authorization code.
SECRET_URL_PARAMETERS = frozenset({"sig", "hmac", "code"})


@lru_cache(maxsize=1024)  # A search checks the same few names in thousands of jobs.
def is_secret(name: str) -> bool:
    """Return whether a key name suggests a secret. Supports snake_case, camelCase and kebab-case."""
    words = f"_{WORD_BOUNDARY_RE.sub('_', name).strip('_').lower()}_"
    return not QUANTITY_NAME_RE.search(words) and bool(SECRET_NAME_RE.search(LOOKUP_KEY_RE.sub("", words)))


def redact_secrets(value: Any) -> Any:
    """Return a copy of `value` that hides the values of keys such as "token", and secrets in URLs.

    Nested values are included, and so are URLs that are keys.
    """
    if isinstance(value, dict | frozendict):
        return _redact_dict(value)
    if isinstance(value, list):
        return [redact_secrets(item) for item in value]
    if isinstance(value, str) and ("://" in value or "?" in value or "#" in value):
        return _redact_url_parameters(URL_CREDENTIALS_RE.sub(f"{REDACTED}@", value))
    return value


def _redact_dict(value: Mapping[str, Any]) -> dict[str, Any]:
    result: dict[str, Any] = {}
    last_numbers: dict[str, int] = {}
    for name, item in value.items():
        key = redacted_name = redact_secrets(name)
        # URLs that differ only in a secret are numbered, so that no entry replaces another.
        while redacted_name != name and (key in result or key in value):
            number = last_numbers[redacted_name] = last_numbers.get(redacted_name, 1) + 1
            key = f"{redacted_name} ({number})"
        check_name = is_secret if len(name) < 200 else is_secret.__wrapped__  # Never cache a long name.
        result[key] = REDACTED if item not in (None, "") and check_name(name) else redact_secrets(item)
    return result


def _redact_url_parameters(text: str) -> str:
    parts, copied, position = [], 0, 0
    while parameter := URL_PARAMETER_RE.search(text, position):
        name, position = unquote(parameter[1]), parameter.end()
        is_hidden = name.lower() in SECRET_URL_PARAMETERS or is_secret(name)
        if is_hidden and (value := URL_VALUE_RE.match(text, position)):
            parts += [text[copied:position], REDACTED]
            copied = position = value.end()
    return "".join([*parts, text[copied:]])


def hide_sensitive_arguments(payload: Any) -> Any:
    """Return a copy of a payload that hides the arguments that it or its failure callback lists as "sensitive"."""
    if not isinstance(payload, dict):
        return payload
    call = dict(payload)
    if isinstance(listed := call.get("sensitive"), list):
        sensitive = {item for item in listed if isinstance(item, Hashable)}
        if isinstance(args := call.get("args"), list):
            call["args"] = [REDACTED if position in sensitive else item for position, item in enumerate(args)]
        if isinstance(kwargs := call.get("kwargs"), dict):
            call["kwargs"] = {name: REDACTED if name in sensitive else item for name, item in kwargs.items()}
    if isinstance(callback := call.get("on_failure"), dict) and "payload" in callback:
        call["on_failure"] = callback | {"payload": hide_sensitive_arguments(callback["payload"])}
    return call


def redact_payload(payload: Any, redact: Callable[[Any], Any]) -> Any:
    """Apply `redact` to the arguments and headers of a payload's failure callback, and then to the payload.

    A project's `redact()` method usually examines only the top level of a value, so it would miss the callback.
    """
    if isinstance(payload, dict) and isinstance(callback := payload.get("on_failure"), dict):
        redactors: dict[str, Any] = {"payload": partial(redact_payload, redact=redact), "headers": redact}
        parts = {name: function(callback[name]) for name, function in redactors.items() if name in callback}
        payload = payload | {"on_failure": callback | parts}
    return redact(payload)
