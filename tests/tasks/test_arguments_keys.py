"""Tests for building unique keys and limit keys from task arguments."""

import pickle
from datetime import UTC, date, datetime, timedelta
from functools import wraps
from itertools import product
from typing import Any
from uuid import UUID

import django
import django.tasks
import pytest
from django.db import transaction
from django.tasks.exceptions import InvalidTask

from django_pgqueue import Limit, task
from django_pgqueue.tasks.arguments import build_unique_or_limit_key, get_fixed_texts, may_produce_key


@task
def send(order: int, /, tenant: str = "none", *, copy: bool = False) -> None: ...


@task
def gather(first: int, *rest: int, **extra: int) -> None: ...


def wrapped(*args: Any, **kwargs: Any) -> None: ...


@pytest.mark.parametrize(
    ("args", "kwargs", "key"),
    [
        ((1, "acme"), {}, "1-acme-False"),
        ((1,), {"tenant": "acme", "copy": True}, "1-acme-True"),
        ((1,), {}, "1-none-False"),
        ((1, "{order}{copy}"), {}, "1-{order}{copy}-False"),
    ],
)
def test_key_template_substitutes_arguments(args: tuple[Any, ...], kwargs: Any, key: str) -> None:
    assert build_unique_or_limit_key("{order}-{tenant}-{copy}", send, args, kwargs) == key


def test_key_template_keeps_braces_that_do_not_contain_a_name() -> None:
    text = '{ {} {0} {"order": 1} %s }'
    assert build_unique_or_limit_key(text, send, (1,), {}) == text


def test_key_template_substitutes_extra_keyword_arguments() -> None:
    assert build_unique_or_limit_key("{first}-{more}", gather, (1, 2, 3), {"more": 4}) == "1-4"
    assert build_unique_or_limit_key("{order}", task(wrapped), (), {"order": 4}) == "4"


@pytest.mark.parametrize("name", ["frist", "rest", "extra", "first.real", "first!r", "first:>9"])
def test_key_template_with_unknown_name_is_rejected(name: str) -> None:
    with pytest.raises(InvalidTask, match=f"{{{name}}} is not an argument of this call to gather"):
        gather.using(unique_key=f"order-{{{name}}}").enqueue(1)


@pytest.mark.django_db
def test_stored_key_with_braces_is_not_treated_as_template() -> None:
    result = send.using(unique_key="{tenant}").enqueue(1, "{acme}")
    assert send.get_result(result.id).task.enqueue(1, "{acme}").id == result.id


def test_key_function_receives_arguments_and_may_return_none() -> None:
    assert (
        build_unique_or_limit_key(lambda order, tenant: f"{order}/{tenant}", send, (1,), {"tenant": "acme"})
        == "1/acme"
    )
    assert build_unique_or_limit_key(lambda order: None, send, (1,), {}) is None


@pytest.mark.parametrize(
    ("rule", "message"),
    [
        (lambda order: 5, r"^limit of send must return a str, or None for no key, not <class 'int'>\."),
        (lambda order: "", r"^limit of send produced an empty key\. Return None"),
        (
            lambda order: {}["acme"],
            r"limit function of send raised KeyError: 'acme'\. .* must return a string",
        ),
        (
            lambda order: "x" * 256,
            r"produced a key of 256 characters\. A key must be valid Unicode text of at most 255",
        ),
        (lambda order: "a\x00b", "with no null bytes"),
    ],
)
def test_error_for_invalid_key_names_the_option_and_suggests_a_fix(rule: Any, message: str) -> None:
    with pytest.raises(InvalidTask, match=message):
        build_unique_or_limit_key(rule, send, (1,), {}, option="limit")


@pytest.mark.parametrize("option", ["unique_key", "limit"])
@pytest.mark.parametrize("name", ["tennant", "tenant.id", "tenant!r", "tenant[0]", "0", ""])
def test_key_template_placeholder_must_be_parameter_name(option: str, name: str) -> None:
    """Attribute lookups are not allowed, because they would expose arbitrary objects to the template."""
    with pytest.raises(InvalidTask) as caught:
        task(concurrency=1, **{option: f"a-{{{name}}}"})(send.func)
    assert f"{{{name}}} is not a parameter of send (available: order, tenant, copy)." in str(caught.value)
    assert f"{option}=lambda order_id:" in str(caught.value)


def test_key_template_requires_named_parameters() -> None:
    with pytest.raises(InvalidTask, match=r"the task function has no named parameters"):
        task(unique_key="{order}")(wrapped)


@task(takes_context=True, unique_key="{order}", limit="{tenant}", concurrency=1)
@transaction.atomic
@transaction.atomic
def decorated(context: Any, order: int, *rest: int, tenant: str = "none") -> None: ...


def test_key_template_uses_parameters_of_decorated_function() -> None:
    assert build_unique_or_limit_key("{order}-{tenant}", decorated, (1, 2), {}) == "1-none"
    assert build_unique_or_limit_key("{order}-{tenant}", decorated, (), {"order": 2, "tenant": "a"}) == "2-a"


def charge(client: object, order: int) -> None: ...


def test_key_template_uses_wrapper_signature_if_it_has_named_parameters() -> None:
    with_client = task(wraps(charge)(lambda order: charge("client", order)))
    assert build_unique_or_limit_key("{order}", with_client, (1,), {}) == "1"


@pytest.mark.parametrize(
    ("wrapper", "args"),
    [
        (wraps(charge)(lambda *args, **kwargs: charge("client", *args, **kwargs)), (1,)),
        (wraps(send.func)(lambda language, *args: send.func(*args)), ("de", 1)),
    ],
    ids=["adds an argument", "removes an argument"],
)
def test_key_template_is_rejected_if_decorator_changes_arguments(wrapper: Any, args: Any) -> None:
    with pytest.raises(InvalidTask, match="use a key function"):
        build_unique_or_limit_key("{order}", task(wrapper), args, {})
    assert build_unique_or_limit_key("{0}", task(wrapper), args, {}) == "{0}"


@pytest.mark.parametrize("func", [send.func, transaction.atomic(send.func)], ids=["plain", "decorated"])
@pytest.mark.parametrize("option", ["unique_key", "limit"])
@pytest.mark.parametrize(
    ("key", "template"),
    [
        ("order", "{order}"),
        ("{order", "{order}"),
        ("tenant, order", "{tenant}:{order}"),
        ("tenant-order", "{tenant}:{order}"),
    ],
)
def test_key_that_only_names_parameters_is_refused(func: Any, option: str, key: str, template: str) -> None:
    with pytest.raises(InvalidTask, match=f'Write {option}="{template}".*constant key.*"all-jobs"'):
        task(func, concurrency=1, **{option: key})
    for correct in (template, "all-jobs", "orders", "send-order", "order-{order}", "*"):
        assert getattr(task(func, concurrency=1, **{option: correct}), option) == correct


def test_key_is_also_checked_if_declared_with_djangos_decorator() -> None:
    with pytest.raises(InvalidTask, match="the same key"):
        django.tasks.task(send.func, unique_key="order")


@task(limit=Limit("tenant", concurrency=1))
def share_limit(tenant: str) -> None: ...


@task(concurrency=1)
def own_limit(tenant: str) -> None: ...


@pytest.mark.django_db
def test_shared_key_and_key_passed_to_using_can_name_a_parameter() -> None:
    assert share_limit.using(run_after=timedelta(0)).enqueue("acme").task.limit.key == "tenant"
    result = own_limit.using(unique_key="tenant", limit="tenant").enqueue("acme")
    for each in (result.task, own_limit.get_result(result.id).task):
        copy = pickle.loads(pickle.dumps(each)).using(run_after=timedelta(0))
        assert (copy.unique_key, copy.limit) == ("tenant", "tenant")


@task
def export(a: Any = "", b: Any = "", c: Any = "") -> None: ...


def build_key(template: str, *values: Any) -> str | None:
    return build_unique_or_limit_key(template, export, values, {})


@pytest.mark.parametrize("template", ["{a}-{b}", "x{a}{b}", "x{a}--{b}-", "{a}-{b}:{c}", "{a}-{b}-{a}"])
def test_different_values_never_give_the_same_key(template: str) -> None:
    texts = ["", "-", "--", "a", "a-", "-a", "a-a", "a:a", "-1", "1", "a\n", "a~1,1", "a~3,1", "a-a~3,1"]
    texts += ["2027", "2027-01", "2027-01-05", "01-05-a", "05-a"]
    calls = list(product(texts, repeat=3 if "{c}" in template else 2))
    assert len({build_key(template, *call) for call in calls}) == len(calls)


@pytest.mark.parametrize(
    ("template", "values"),
    [
        ("order-{a}", ["a-b~1,2"]),
        ("{a}-{b}", ["acme", "corp-q1"]),
        ("{a}:{b}", ["acme-corp", "https://example.com/"]),
        ("{a}-{b}", [UUID(int=7), UUID(int=8)]),
        ("{a}-{b}-{c}", [date(2027, 1, 5), -1, "a-b"]),
        ("{a}:{b}", [datetime(2027, 1, 5, 6, tzinfo=UTC), 7]),
        ("{a}:{b}", ["2027-01-05T06:00:00.000Z", 7]),
        ("{a}-{b}", ["2027-01-05T06:00", 7]),
        ("{a}-{b}", [-33.9, 18.4]),
        ("{a}-{b}", ["6F9619FF-8B86-D011-B42D-00C04FC964FF", 7]),
        ("{a}-{a}", ["a-b"]),
    ],
)
def test_unambiguous_key_is_the_plain_text(template: str, values: list[Any]) -> None:
    assert build_key(template, *values) == template.format(**dict(zip("abc", values, strict=False)))


def test_ambiguous_key_ends_with_the_lengths_of_its_values() -> None:
    assert build_key("{a}-{b}", "acme-corp", "q1") == "acme-corp-q1~9,2"
    assert may_produce_key(get_fixed_texts("{a}-{b}.csv"), "acme-corp-q1.csv~9,2")


def test_ambiguous_keys_of_the_maximum_length_stay_valid_and_different() -> None:
    keys = {build_key("{a}-{b}", "a-b", "c" * 250 + end) for end in "de"}
    assert [len(key or "") for key in keys] == [255, 255]


@pytest.mark.django_db
@pytest.mark.parametrize("on_duplicate", ["existing", "replace"])
def test_calls_whose_values_give_the_same_text_are_not_duplicates(on_duplicate: Any) -> None:
    unique = export.using(unique_key="{a}-{b}", on_duplicate=on_duplicate)
    calls = [("acme-corp", "q1"), ("acme", "corp-q1")]
    ids = [int(unique.enqueue(*call).id) for call in calls]
    assert len(set(ids)) == 2
    assert list(unique.enqueue_many(calls).ids) == ids
