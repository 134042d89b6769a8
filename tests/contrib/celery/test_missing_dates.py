"""kombu's JSON would turn pandas's NaT into the year 1."""

import pytest

from .harness import ClientError, Site

pytestmark = [pytest.mark.slow, pytest.mark.compat]

DEFINE_NAT = """
    from datetime import datetime

    try:
        from pandas import NaT
    except ImportError:  # As in pandas, this is a datetime of the year 1 that does not equal itself.
        NaT = type("NaTType", (datetime,), {"__ne__": lambda *args: True})(1, 1, 1)
"""


@pytest.mark.parametrize(
    "signature",
    [
        "describe.s(NaT)",
        "describe.s(rows=[{'due': None}] * 20_000 + [{'due': NaT}])",
        "describe.s(NaT).set(compression='gzip')",
        "describe.s(type('Row', (), {'__json__': lambda self: [NaT]})())",
        "describe.s() | describe.s(NaT)",
    ],
)
def test_missing_date_is_refused(site: Site, key: str, signature: str) -> None:
    site.run(DEFINE_NAT)
    with pytest.raises(ClientError, match=r"EncodeError: .*\(NaT\).* Use None"):
        site.run(f"({signature}).apply_async(task_id=key).id", key=key)
    assert site.jobs(key) == []


@pytest.mark.parametrize("compression", [None, "gzip"])
def test_real_date_in_the_year_one_is_sent(site: Site, compression: str | None) -> None:
    site.run(DEFINE_NAT)
    result = site.call("describe.apply_async([datetime.min], compression=method)", method=compression)
    assert result == ("SUCCESS", "((datetime.datetime(1, 1, 1, 0, 0),), {})")
