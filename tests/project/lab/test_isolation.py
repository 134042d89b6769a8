"""An isolating trap keeps a client's other connections from acting on the commit that it holds."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg
import pytest

from testproject.lab.proxy import Proxy
from testproject.lab.target import get_configured_target

pytestmark = pytest.mark.nightly


@pytest.mark.django_db
@pytest.mark.parametrize("at", ["request", "reply"])
def test_proxy_can_cut_off_other_connections_while_delaying_a_commit(at: str) -> None:
    with (
        ThreadPoolExecutor(1) as executor,
        Proxy(get_configured_target("default")) as proxy,
        closing(proxy.target.connect()) as writer,
        closing(proxy.target.connect()) as other,
    ):
        trap = proxy.set_trap("INSERT INTO note", at=at, isolate=True)
        for statement in ("CREATE TEMPORARY TABLE note (id int)", "BEGIN", "INSERT INTO note VALUES (1)"):
            writer.execute(statement)
        other.execute("SELECT 1")
        commit = executor.submit(writer.commit)
        try:
            assert trap.caught.wait(30)
            with pytest.raises(psycopg.OperationalError):
                other.execute("SELECT 1")
            with pytest.raises(psycopg.OperationalError):
                proxy.target.connect()
        finally:
            trap.forward()
            commit.result(30)
        proxy.target.connect().close()
