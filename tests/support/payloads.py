"""Encode a job's arguments without a task."""

from collections.abc import Mapping, Sequence
from typing import Any

from django_pgqueue.constants import MAX_ARGUMENT_BYTES
from django_pgqueue.serialization import encode_normalized_payload, normalize_arguments


def encode_payload(
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    *,
    extended_types: bool = False,
    max_bytes: int = MAX_ARGUMENT_BYTES.default,
    **options: Any,
) -> str:
    """Normalize and encode a call, in the same two steps as the backend."""
    call = normalize_arguments(args, kwargs, extended_types=extended_types, max_bytes=max_bytes)
    return encode_normalized_payload(*call, max_bytes=max_bytes, **options)
