"""A link from a real edge of 0.6.0, the first release with links, to a center of this release."""

import time
from collections.abc import Callable
from pathlib import Path

import pytest

from bench.harness.link_ends import Meters, Network, Node, now_ms
from bench.harness.thrift import RequestFailed
from tests.released.test_rolling_upgrade import extract

pytestmark = pytest.mark.slow

FIRST_RELEASE = "e0fcb400"
TIMEOUT_S = 90
TABLES = {"meters": "time, meter, kw, pulses, running", "notes": "time, meter, model, note"}


def contents(node: Node) -> list[list[object]]:
    results = [node.sql(f"SELECT {columns} FROM {table} ORDER BY 1, 2") for table, columns in TABLES.items()]
    return [values.tolist() for result in results for values in result.values()]


def wait_for(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def test_rows_corrections_and_verifications_pass_between_releases(tmp_path: Path) -> None:
    meters = Meters(20, seed=1)
    first_ms = now_ms() - 3_600_000
    with Network() as network:
        center = network.center
        edge = network.edge(extract(FIRST_RELEASE, tmp_path))
        relay = network.relay()

        def assert_equal(rows: int) -> None:
            edge.sql(f"FLUSH LINK {site}")
            assert edge.count("meters") == rows
            assert contents(center) == contents(edge)
            assert edge.sql(f"VERIFY LINK {site}")["result"].tolist() == [b"EQUAL"] * len(TABLES)
            assert center.sql("SHOW SITES")["state"].tolist() == [b"CURRENT"]

        edge.client.write({"meters": meters.rows([first_ms + 1_000 * step for step in range(500)])})
        edge.sql("CREATE TABLE notes (meter TAG, model ATTRIBUTE, note STRING)")
        edge.sql(f"INSERT INTO notes VALUES ({first_ms}, 'a', 'x', 'a text of several words')")
        site = network.link(edge, relay)
        assert_equal(10_000)

        relay.cut()
        edge.client.write({"meters": meters.rows([now_ms()])})
        edge.sql("UPDATE notes SET note = 'another text of several words'")
        wait_for(lambda: b"CONNECTING" in edge.sql("SHOW LINKS")["state"].tolist())
        relay.is_cut = False
        assert_equal(10_020)

        edge.sql(f"DELETE FROM meters WHERE time < {first_ms + 10_000}")
        with pytest.raises(RequestFailed, match="holds the deletion of 200 rows"):
            edge.sql(f"FLUSH LINK {site}")  # it cannot say which rows its statement selected
        assert center.count("meters") == 10_020
        center.sql(f"ALTER SITE {site} ACCEPT DELETES")
        assert_equal(9_820)

        center.sql("DROP TABLE meters")
        assert center.sql("SHOW SITES")["state"].tolist() == [b"CATCHING_UP"]
        assert_equal(9_820)
        network.check(edge, site)
