"""What looks like a secret among arguments, headers and results, by its name."""

from __future__ import annotations

import re
from typing import Any

from django.views.debug import SafeExceptionReporterFilter

REDACTED = "********************"

# Names are compared as `_word_word_`, so that `author` is not `auth`.
SECRET_NAME_RE = re.compile(
    rf"_(?:{SafeExceptionReporterFilter.hidden_settings.pattern}|oauth2?|authentication|bearer|jwt|csrf|xsrf"
    r"|[a-z0-9]*(?:token|passw[a-z]*|passphrase|secret|credential|signature|cookie|authori[sz]ation)"
    r"|(?:api|access|private|secret)key|pwd|passcode|pin|otp|totp|mfa|tan|session|session_?id|dsn|connection_string"
    r"|iban|card_?(?:number|no)|credit_?card|pan|cv[vc]2?|cvn|ssn|social_security_number|tax_id)s?_",
    re.IGNORECASE,
)
# No secrets, though a word of their names is one: numbers of something, and keys that only find it.
QUANTITY_NAME_RE = re.compile(
    r"^_(?:max|min|num|number_of|total)_|_(?:count|limit|total|length|size|usage|budget)_$"
)
LOOKUP_KEY_RE = re.compile(r"_(?:primary|foreign|unique|idempotency|cache|sort|partition|group|object)_keys?(?=_)")
WORD_BOUNDARY_RE = re.compile(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])|[\W_]+")
# The password of an address, such as a database's. It begins at `://`, so that a long text is read once.
URL_PASSWORD_RE = re.compile(r"(?<=://)([^\s/:@]*):[^\s/]*@")


def is_secret(name: str) -> bool:
    """Whether the value of this name is hidden; snake_case, camelCase and kebab-case are the same."""
    words = f"_{WORD_BOUNDARY_RE.sub('_', name).strip('_').lower()}_"
    return not QUANTITY_NAME_RE.search(words) and bool(SECRET_NAME_RE.search(LOOKUP_KEY_RE.sub("", words)))


def redact_secrets(value: Any) -> Any:
    """Return `value` with the values of secret-looking names hidden, at any depth, and passwords within addresses.

    Positional arguments have no names and are shown: pass secrets by reference.
    """
    if isinstance(value, dict):
        return {
            name: REDACTED if item not in (None, "") and is_secret(name) else redact_secrets(item)
            for name, item in value.items()
        }
    if isinstance(value, list):
        return [redact_secrets(item) for item in value]
    return URL_PASSWORD_RE.sub(rf"\1:{REDACTED}@", value) if isinstance(value, str) else value
