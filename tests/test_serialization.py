"""Tests for encoding job arguments, return values and exceptions for storage in PostgreSQL."""

import collections
import datetime
import enum
import json
import math
import sys
import time
import traceback
import types
import uuid
from decimal import Decimal

import pytest
from django.db import connection, transaction
from django.utils.functional import SimpleLazyObject
from django.utils.safestring import SafeString
from hypothesis import given, settings
from hypothesis import strategies as st

from django_pgqueue.constants import MAX_ARGUMENT_BYTES, MIN_RESULT_BYTES
from django_pgqueue.exceptions import InvalidPayload
from django_pgqueue.jobs import claim
from django_pgqueue.models import Failure
from django_pgqueue.serialization import (
    MAX_DEPTH,
    decode_payload,
    encode_result,
    get_payload_arguments,
    normalize_arguments,
    sanitize_text,
)
from django_pgqueue.tracebacks import MAX_MESSAGE_CHARS, MAX_TRACEBACK_CHARS, format_exception_as_text
from testproject import consumer
from tests.support.jobs import claim_one, new_job, row
from tests.support.payloads import encode_payload

MAX_PAYLOAD_BYTES = MAX_ARGUMENT_BYTES.default
NUL = chr(0)
ESCAPED_NUL = "\\u0000"
STORABLE_TEXTS = [
    ESCAPED_NUL,
    f"{ESCAPED_NUL}1.0",
    "\\ud800",
    "emoji 🙂 and 👩‍🚀",
    "\x7f",
    "\x01\x1f\u2028\ufeff\uffff",
    "",
    "'; DROP TABLE x; --",
    '"quoted"',
    "%s %(x)s {y}",
    "e\u0301 é",
]
UNSTORABLE_TEXTS = {
    NUL: "NUL",
    f"a{NUL}b": "NUL",
    "\ud800": "surrogate",
    "x\udcff": "surrogate",
    "\udc00\ud800": "surrogate",
}
PAYLOAD_LOCATIONS = {
    "an argument": (lambda text: ((text,), {}), r"args\[0\]"),
    "a keyword argument": (lambda text: ((), {"a": text}), r"kwargs\['a'\]"),
    "a keyword": (lambda text: ((), {text: 1}), "the name of kwargs"),
    "a key": (lambda text: (({text: 1},), {}), r"a key of args\[0\]"),
    "a nested value": (lambda text: ((1, [{"a": [text]}]), {}), r"args\[1\]\[0\]\['a'\]\[0\]"),
    "a nested key": (lambda text: ((), {"k": {"a": [{text: 1}]}}), r"a key of kwargs\['k'\]\['a'\]\[0\]"),
}


def round_trip_jsonb(text):
    with connection.cursor() as cursor:
        cursor.execute("SELECT %s::jsonb::text", [text])
        return cursor.fetchone()[0]


@pytest.mark.parametrize("location", PAYLOAD_LOCATIONS)
@pytest.mark.parametrize("text", UNSTORABLE_TEXTS, ids=ascii)
def test_unstorable_text_error_names_its_location(location, text):
    """PostgreSQL cannot store NUL characters or lone surrogates in JSON keys or values."""
    build, named = PAYLOAD_LOCATIONS[location]
    with pytest.raises(InvalidPayload, match=f"{named}.* {UNSTORABLE_TEXTS[text]}") as exc_info:
        encode_payload(*build(text))
    str(exc_info.value).encode()


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.django_db
@pytest.mark.parametrize("location", PAYLOAD_LOCATIONS)
@pytest.mark.parametrize("text", STORABLE_TEXTS, ids=ascii)
def test_storable_text_round_trips(location, text):
    """Literal escape sequences, emoji and control characters other than NUL are all valid."""
    args, kwargs = PAYLOAD_LOCATIONS[location][0](text)
    assert decode_payload(round_trip_jsonb(encode_payload(args, kwargs))) == (list(args), kwargs)


@pytest.mark.django_db
def test_invalid_payload_leaves_transaction_usable():
    """Validation fails before any SQL is executed."""
    with transaction.atomic():
        with pytest.raises(InvalidPayload):
            encode_payload([NUL], {})
        assert row(new_job()).state == "ready"


class Size(enum.StrEnum):
    LARGE = "large"


class Colour(enum.Enum):
    RED = "red"


UNSUPPORTED_VALUES = [
    uuid.UUID(int=1),
    datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC),
    datetime.date(2026, 1, 1),
    datetime.timedelta(1),
    Decimal("1.10"),
    {1, 2},
    frozenset(),
    1j,
    object(),
    Colour.RED,
    iter(()),
    {}.keys(),
    print,
    int,
]


@pytest.mark.parametrize("value", UNSUPPORTED_VALUES, ids=lambda value: type(value).__name__)
def test_unsupported_type_error_names_location_and_type(value):
    """The error is a TypeError that starts with the same message as in `django.tasks`."""
    named = f"{type(value).__module__}.{type(value).__qualname__}"
    for args, kwargs, location in (
        ([value], {}, "args[0]"),
        ([], {"key": value}, "kwargs['key']"),
        ([{"a": [1, value]}], {}, "args[0]['a'][1]"),
    ):
        with pytest.raises(InvalidPayload) as exc_info:
            encode_payload(args, kwargs)
        assert isinstance(exc_info.value, TypeError)
        assert str(exc_info.value).startswith(f"Unsupported type: {type(value)}: {location} is a {named}; ")


NORMALISED = {
    "a tuple": ((1, (2,)), [1, [2]]),
    "bytes": ("é".encode(), "é"),
    "a bytearray": (bytearray(b"ab"), [97, 98]),
    "a range": (range(3), [0, 1, 2]),
    "a deque": (collections.deque("ab"), ["a", "b"]),
    "a mapping proxy": (types.MappingProxyType({"a": (1,)}), {"a": [1]}),
    "a named tuple": (time.gmtime(0)[:3], [1970, 1, 1]),
    "an OrderedDict": (collections.OrderedDict(a=1), {"a": 1}),
    "a str and its enum": (Size.LARGE, "large"),
    "an int and its enum": (enum.IntEnum("Level", "LOW").LOW, 1),
    "keys of other types": (
        {1: "a", 1.5: "b", None: "c", b"k": "d"},
        {"1": "a", "1.5": "b", "null": "c", "k": "d"},
    ),
    "a boolean as a key": ({False: 0}, {"false": 0}),
}


@pytest.mark.django_db
@pytest.mark.parametrize("kind", NORMALISED)
def test_values_are_normalized_like_django_tasks(kind):
    value, expected = NORMALISED[kind]
    assert normalize_arguments([value], {"k": value}) == ([expected], {"k": expected})
    assert decode_payload(round_trip_jsonb(encode_payload([value], {"k": value}))) == (
        [expected],
        {"k": expected},
    )
    assert json.loads(round_trip_jsonb(encode_result(value))) == expected


@pytest.mark.parametrize("key", [uuid.UUID(int=1), ("a",), frozenset()], ids=repr)
def test_unsupported_dict_key_raises_type_error(key):
    with pytest.raises(TypeError, match=r"args\[0\] has an invalid key; JSON keys are str"):
        encode_payload([{key: 1}], {})


def test_non_string_keyword_is_invalid():
    with pytest.raises(InvalidPayload, match=r"keywords must be strings, not builtins.int"):
        encode_payload([], {1: 2})


def test_keys_that_collide_in_json_are_invalid():
    """Otherwise, one of the two values would be silently lost."""
    with pytest.raises(
        InvalidPayload, match=r"args\[0\]\['a'\] has two keys that become the same string in JSON"
    ):
        encode_payload([{"a": {1: "one", "1": "another"}}], {})


def test_non_utf8_bytes_raise_same_error_as_django():
    with pytest.raises(ValueError, match=r"Unsupported value: <class 'bytes'>: args\[0\] is not UTF-8"):
        encode_payload([b"\xff"], {})


def test_oversized_sequence_fails_before_iteration():
    with pytest.raises(InvalidPayload, match=f"at least 1{'0' * 14}. bytes of JSON exceed the limit"):
        encode_payload([range(10**15)], {})


@pytest.mark.parametrize("number", [math.nan, math.inf, -math.inf])
def test_nan_and_infinity_are_invalid(number):
    """Python's json module encodes these values, but PostgreSQL does not accept them."""
    with pytest.raises(
        InvalidPayload, match=r"args\[0\]\['x'\] is (nan|inf|-inf), which JSON cannot represent"
    ):
        encode_payload([{"x": number}], {})
    with pytest.raises(InvalidPayload, match="the return value"):
        encode_result({"x": number})


@pytest.mark.django_db
@pytest.mark.parametrize(
    "number",
    [
        0,
        -1,
        2**63,
        -(2**64),
        10**4000,
        0.1,
        1.0,
        -2.5,
        5e-324,
        sys.float_info.max,
        1e16,
        1e23,
        2.0**70,
        True,
        None,
    ],
    ids=lambda number: str(number)[:20],
)
def test_numbers_round_trip_with_value_and_type(number):
    ((back,), _) = decode_payload(round_trip_jsonb(encode_payload([number], {})))
    assert back == number
    assert type(back) is type(number)


def test_integer_with_too_many_digits_is_invalid():
    with pytest.raises(InvalidPayload, match="cannot be encoded as JSON"):
        encode_payload([10**5000], {})


def nested(depth, kind=list):
    value = 1
    for _ in range(depth):
        value = [value] if kind is list else {"k": value}
    return value


@pytest.mark.django_db
@pytest.mark.parametrize("kind", [list, dict])
def test_payload_nesting_is_limited_to_max_depth(kind):
    deepest = encode_payload([nested(MAX_DEPTH, kind)], {})
    assert decode_payload(round_trip_jsonb(deepest))[0] == [nested(MAX_DEPTH, kind)]
    for depth in (MAX_DEPTH + 2, 100_000):
        with pytest.raises(InvalidPayload, match=f"nested more than {MAX_DEPTH} levels") as exc_info:
            encode_payload([nested(depth, kind)], {})
        assert len(str(exc_info.value)) < 1000


def test_circular_structure_is_invalid():
    circle = []
    circle.append(circle)
    with pytest.raises(InvalidPayload):
        encode_payload([circle], {})
    with pytest.raises(InvalidPayload):
        encode_result({"a": circle})


def test_payload_size_limit_counts_bytes():
    assert len(encode_payload(["x" * (MAX_PAYLOAD_BYTES - 100)], {})) < MAX_PAYLOAD_BYTES
    for text in ("x" * MAX_PAYLOAD_BYTES, "é" * (MAX_PAYLOAD_BYTES // 2), "🙂" * (MAX_PAYLOAD_BYTES // 4)):
        with pytest.raises(
            InvalidPayload, match=f"exceed the limit of {MAX_PAYLOAD_BYTES}; store the data elsewhere"
        ):
            encode_payload([text], {})
        with pytest.raises(InvalidPayload, match="the return value"):
            encode_result(text)


@pytest.mark.django_db
def test_result_encodes_tuples_as_lists_and_none_as_null():
    assert encode_result(None) is None
    assert json.loads(round_trip_jsonb(encode_result((1, {"a": (2,)})))) == [1, {"a": [2]}]


@pytest.mark.parametrize(
    "value",
    [{1}, b"\xff", object(), {"a": NUL}, {NUL: 1}, ["\ud800"], Decimal(1)],
    ids=["set", "bytes", "object", "NUL", "NUL key", "surrogate", "Decimal"],
)
def test_unstorable_return_value_raises_invalid_payload(value):
    """The exception lets the worker record a failure instead of leaving the job running."""
    with pytest.raises(InvalidPayload, match="the return value"):
        encode_result(value)


json_values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False, allow_infinity=False).map(lambda number: number + 0.0)  # -0.0 loses its sign
    | st.text(st.characters(exclude_categories=["Cs"], exclude_characters=NUL)),
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(
            st.text(st.characters(exclude_categories=["Cs"], exclude_characters=NUL)), inner, max_size=4
        )
    ),
    max_leaves=15,
)


def get_nested_types(value):
    if isinstance(value, dict):
        return {key: get_nested_types(item) for key, item in value.items()}
    return [get_nested_types(item) for item in value] if isinstance(value, list) else type(value)


@pytest.mark.slow
@pytest.mark.django_db
@settings(max_examples=150, deadline=None, database=None)
@given(value=json_values)
def test_any_json_value_round_trips_with_same_types(value):
    args, kwargs = decode_payload(round_trip_jsonb(encode_payload([value], {"k": value})))
    assert args == [value] == [kwargs["k"]]
    assert get_nested_types(args) == get_nested_types([value])


@pytest.mark.parametrize(
    "text",
    [
        "[]",
        "1",
        "null",
        '"x"',
        '{"args": {}}',
        '{"kwargs": []}',
        '{"args": null}',
        '{"args": 1, "kwargs": {}}',
    ],
)
def test_decoding_malformed_payload_raises_invalid_payload(text):
    """A job inserted with raw SQL can have any JSON value as its payload."""
    with pytest.raises(InvalidPayload, match="the payload must be"):
        decode_payload(text)
    assert get_payload_arguments(json.loads(text)) == ([], {})


def test_malformed_payload_error_does_not_leak_contents():
    """The payload may contain secrets, and the error message is logged and stored."""
    for text in (
        '["hunter2"]',
        '"hunter2"',
        '{"hunter2": "hunter2", "args": "hunter2"}',
        '{"args": {"password": "hunter2"}, "kwargs": null}',
    ):
        with pytest.raises(InvalidPayload) as exc_info:
            decode_payload(text)
        assert "hunter2" not in "".join(traceback.format_exception(exc_info.value))


@pytest.mark.parametrize(
    "text", ['{"args": [%s]}' % ("9" * 5000), '{"args": %s}' % ("[" * 100_000 + "]" * 100_000)]
)
def test_unparsable_payload_raises_invalid_payload(text):
    with pytest.raises(InvalidPayload, match="the payload cannot be read: ") as exc_info:
        decode_payload(text)
    assert "999" not in str(exc_info.value)


@pytest.mark.parametrize("text", ["{}", '{"args": []}', '{"kwargs": {}}'])
def test_missing_args_or_kwargs_default_to_empty(text):
    assert decode_payload(text) == ([], {})


def test_safestring_is_stored_as_plain_string():
    assert decode_payload(encode_payload([SafeString("<b>")], {})) == (["<b>"], {})


class StrRaises(Exception):
    def __str__(self):
        raise RuntimeError("__str__")


class StrExits(Exception):
    def __str__(self):
        raise SystemExit(3)


class StrReturnsInt(Exception):
    def __str__(self):
        return 42


class BrokenStr(str):
    __slots__ = ()

    def replace(self, *args):
        raise RuntimeError("a method of the user's")

    __len__ = __getitem__ = replace


class StrIsASubclass(Exception):
    def __str__(self):
        return BrokenStr(f"sneaky {NUL}")


class ReprRaises:
    def __repr__(self):
        raise RuntimeError("__repr__")


class NameRaises(type):
    @property
    def __module__(cls):
        raise RuntimeError("__module__")


class Nameless(Exception, metaclass=NameRaises):
    pass


def cyclic():
    one, two = ValueError("one"), ValueError("two")
    one.__cause__, two.__cause__ = two, one
    one.__context__ = one
    return one


def long_chain():
    error = ValueError("first")
    for number in range(2000):
        newer = ValueError(number)
        newer.__cause__ = error
        error = newer
    return error


def deep_group(depth):
    error = ValueError("innermost")
    for number in range(depth):
        error = ExceptionGroup(f"level {number}", [error])
    return error


def recursion():
    def again():
        again()

    try:
        again()
    except RecursionError as error:
        return error


def with_notes():
    error = ValueError("noted")
    error.add_note(f"a note with {NUL} and \ud800")
    error.__notes__.append(ReprRaises())
    return error


def make_syntax_error():
    try:
        compile(f"x = '{'y' * 100_000}' +* 1", f"file{chr(0xDCFF)}", "exec")
    except SyntaxError as error:
        return error


def make_error_with_long_class_name():
    class Named(Exception):
        pass

    Named.__qualname__ = "N" * 10_000
    Named.__module__ = f"{NUL}\ud800"
    return Named("x")


PATHOLOGICAL_EXCEPTIONS = {
    "NUL": lambda: ValueError(f"a{NUL}b"),
    "NUL in a key": lambda: KeyError({NUL: NUL}),
    "lone surrogate": lambda: ValueError("\ud800"),
    "undecodable": lambda: ValueError(b"\xff\xfe".decode("utf-8", "surrogateescape")),
    "bytes": lambda: ValueError(b"\x00\xff"),
    "__str__ raises": StrRaises,
    "__str__ exits": StrExits,
    "__str__ is no text": StrReturnsInt,
    "__str__ is a subclass": StrIsASubclass,
    "args unprintable": lambda: ValueError(ReprRaises(), 1),
    "50 MB": lambda: ValueError("x" * 50_000_000),
    "50 MB of NUL": lambda: ValueError(NUL * 50_000_000),
    "12 million emoji": lambda: ValueError("🙂" * 12_000_000),
    "cyclic cause": cyclic,
    "chain of 2000": long_chain,
    "group of 50": lambda: deep_group(50),
    "group of 5000": lambda: deep_group(5000),
    "group of many": lambda: ExceptionGroup("many", [ValueError("x" * 1000)] * 5000),
    "recursion": recursion,
    "notes": with_notes,
    "syntax": make_syntax_error,
    "class without a name": lambda: Nameless("x"),
    "class of any name": make_error_with_long_class_name,
    "KeyboardInterrupt": KeyboardInterrupt,
    "GeneratorExit": GeneratorExit,
}


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("case", PATHOLOGICAL_EXCEPTIONS)
def test_oversized_or_malformed_exception_can_be_stored(case):
    error = PATHOLOGICAL_EXCEPTIONS[case]()
    text = format_exception_as_text(error)
    assert len(text.exception_class) <= 600
    assert len(text.message) <= MAX_MESSAGE_CHARS + 100
    assert len(text.traceback) <= MAX_TRACEBACK_CHARS + 100

    job_id = new_job()
    assert consumer.fail(claim_one(), error) == "accepted"
    assert row(job_id).state == "failed"
    failure = Failure.objects.get()
    assert (failure.exception_class, failure.message) == (text.exception_class, text.message)
    assert failure.traceback == text.traceback
    new_job()
    assert len(claim.claim(worker="next")) == 1


def test_rendered_exception_has_class_message_and_traceback():
    try:
        raise ValueError("wrong") from KeyError("cause")
    except ValueError as error:
        text = format_exception_as_text(error)
    assert (text.exception_class, text.message) == ("builtins.ValueError", "wrong")
    assert "KeyError: 'cause'" in text.traceback
    assert "raise ValueError" in text.traceback


def test_rendered_traceback_omits_local_variables():
    try:
        secret = "hunter2-marker"
        raise ValueError(len(secret))
    except ValueError as error:
        assert "hunter2-marker" not in format_exception_as_text(error).traceback.replace(
            'secret = "hunter2-marker"', ""
        )


@pytest.mark.parametrize(
    ("text", "stored"),
    [
        ("plain", "plain"),
        (NUL, "\u2400"),
        ("a\ud800b", "a\ufffdb"),
        ("🙂", "🙂"),
        (ESCAPED_NUL, ESCAPED_NUL),
        ("\x7f", "\x7f"),
    ],
    ids=ascii,
)
def test_sanitize_text_replaces_only_nul_and_lone_surrogates(text, stored):
    assert sanitize_text(text, 100) == stored


def test_long_text_is_truncated_in_the_middle_with_marker():
    """The start and the end of a message are usually the most informative parts."""
    truncated = sanitize_text(f"begin{'x' * 10_000}end", 100)
    assert truncated.startswith("begin")
    assert truncated.endswith("end")
    assert "9,908 characters left out" in truncated
    assert len(truncated) < 150


@pytest.mark.parametrize("number", [5e-324, -1.5e-100])
def test_limit_on_tiny_floats_matches_their_size_in_postgresql(db, number: float) -> None:
    with connection.cursor() as cursor:
        cursor.execute("SELECT length(%s::jsonb::text) + 1", [json.dumps(number)])
        fitting = 4 * MIN_RESULT_BYTES // cursor.fetchone()[0]
    numbers = [number] * int(fitting * 0.98)
    assert decode_payload(encode_payload(numbers, {}, max_bytes=MIN_RESULT_BYTES)) == (numbers, {})
    numbers = [number] * int(fitting * 1.02)
    with pytest.raises(InvalidPayload, match="tiny floats.*round them"):
        encode_payload(['\\"'], {"nested": [numbers]}, max_bytes=MIN_RESULT_BYTES)
    assert json.loads(encode_result(numbers, max_bytes=MIN_RESULT_BYTES)) == numbers
    assert encode_payload(numbers, {}, max_bytes=2 * MIN_RESULT_BYTES)
    with pytest.raises(InvalidPayload, match="the return value.*tiny floats"):
        encode_result(numbers * 20, max_bytes=16 * MIN_RESULT_BYTES)


@pytest.mark.parametrize("value", ["5e-324", '"5e-324', 1e-7])
def test_strings_and_small_floats_are_not_refused_as_tiny_floats(value: object) -> None:
    assert decode_payload(encode_payload([value] * 90_000, {}, max_bytes=1024**2)) == ([value] * 90_000, {})


@given(value=json_values)
@settings(deadline=None)
def test_value_of_exactly_the_limit_is_accepted(value: object) -> None:
    """The size that is counted while a value is copied must never exceed its real size."""
    args = ["x" * 70_000, value, [value, value], value]
    text = encode_payload(args, {})
    assert normalize_arguments(args, {}, max_bytes=len(text.encode()) - len('{"args":,"kwargs":}'))


def test_shared_list_is_checked_at_its_deepest_position() -> None:
    shared = nested(MAX_DEPTH - 5, list)
    with pytest.raises(InvalidPayload, match="levels deep"):
        encode_payload(["x" * 70_000, shared, [[[[[[[[shared]]]]]]]]], {})


def test_error_does_not_advise_a_limit_above_the_maximum() -> None:
    with pytest.raises(InvalidPayload, match="pass its ID$"):
        encode_payload(["x" * 1024**2] * 101, {}, max_bytes=MAX_ARGUMENT_BYTES.maximum)


@pytest.mark.slow
def test_result_with_more_items_than_jsonb_can_hold_is_refused() -> None:
    with pytest.raises(InvalidPayload, match="more items than PostgreSQL can store"):
        encode_result([[1] * 1000] * 25_000, max_bytes=MAX_ARGUMENT_BYTES.maximum)
    assert encode_result("1," * 25_000_000, max_bytes=MAX_ARGUMENT_BYTES.maximum)


def test_lazy_decimal_is_refused_as_invalid_payload() -> None:
    with pytest.raises(InvalidPayload, match="cannot be encoded as JSON"):
        encode_payload([SimpleLazyObject(lambda: Decimal(1))], {}, extended_types=True)
