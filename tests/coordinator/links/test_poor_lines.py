"""A link catches up over a line that is slow, is cut often, or limits the size of requests. All times are virtual."""

import asyncio
import math
import random
from collections.abc import Callable, Iterator, Sequence
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.links import receiver
from iotdb_cluster.links import messages
from tests.support.linked_clusters import WEEK_MS, LinkedClusters
from tests.support.linked_meters import DAY_MS, assert_equal, create_meters, insert, link_status, verify
from tests.support.simulated_wan import Fate

FIELDS = "a, b, c"
OLD = f"WHERE time < {DAY_MS}"
ROW_BYTES = 18.5  # of three random walks on the line
ROUNDED_ROW_BYTES = 3


@pytest.fixture
def pair() -> Iterator[LinkedClusters]:
    with LinkedClusters(center_settings={"log_segment_bytes": 8 << 20}) as clusters:
        clusters.wan.round_trip_ms = 600
        yield clusters


def create(pair: LinkedClusters, table: str = "meters") -> None:
    pair.edge(f"CREATE TABLE {table} (meter TAG, a DOUBLE, b DOUBLE, c DOUBLE)")


def load(pair: LinkedClusters, devices: int, rows_each: int = 1_000, digits: int = 20, table: str = "meters") -> None:
    rng = random.Random(devices)
    for device in range(devices):
        values = [rng.uniform(10, 90) for _ in range(3)]
        rows = []
        for row in range(rows_each):
            values = [value + rng.gauss(0, 0.3) for value in values]
            rows.append(str((1_000 * row, f"d{device}", *(round(value, digits) for value in values))))
        pair.edge(f"INSERT INTO {table} VALUES {', '.join(rows)}")


def catch_up(pair: LinkedClusters, limit_s: float, tables: Sequence[str] = ("meters",)) -> None:
    """Keep writing new rows until the link is complete, and assert that the old ones have arrived in time."""
    began_ms = pair.now_ms
    while any((row["complete_until"] or 0) < began_ms for row in pair.edge.records("SHOW LINKS")):
        for table in tables:
            pair.edge(f"INSERT INTO {table} VALUES ({pair.now_ms}, 'd0', 1, 2, 3)")
        pair.wait(1_000)
        assert pair.now_ms - began_ms < 1_000 * limit_s
    print(f"complete after {(pair.now_ms - began_ms) / 1000:.0f} s of {limit_s:.0f} s")
    for table in tables:
        query = f"SELECT time, meter, {FIELDS} FROM {table} {OLD} ORDER BY 1, 2"
        assert pair.center(query) == pair.edge(query) != []


def cutting_after(requests: int, fate: Fate) -> Callable[[bytes], Fate]:
    """Return the fates of a line on which each connection carries only this many requests after its `Hello`."""
    left = 0

    def fate_of(body: bytes) -> Fate:
        nonlocal left
        left = requests if isinstance(messages.decode_request(body), messages.Hello) else left - 1
        return Fate.DELIVERED if left >= 0 else fate

    return fate_of


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kbit", "devices", "is_rounded", "options"),
    [
        (64, 20, False, ""),
        (64, 20, False, "max_rate='7KB'"),
        (256, 60, False, ""),
        (64, 100, True, ""),
        (256, 100, True, ""),
        (256, 200, False, "max_rate='28KB'"),
    ],
)
def test_a_backlog_arrives_within_three_times_what_the_line_allows(
    pair: LinkedClusters, kbit: int, devices: int, is_rounded: bool, options: str
) -> None:
    create(pair)
    load(pair, devices, digits=1 if is_rounded else 20)
    pair.wan.bytes_per_s = 125 * kbit
    pair.wan.connection_ms = 30_000
    pair.link(options)
    size = 1_000 * devices * (ROUNDED_ROW_BYTES if is_rounded else ROW_BYTES)
    catch_up(pair, 3 * size / pair.wan.bytes_per_s + 60)


@pytest.mark.slow
@pytest.mark.parametrize("is_live", [False, True])
@pytest.mark.parametrize(("connection_ms", "body_bytes_max"), [(2_500, math.inf), (math.inf, 5_000)])
def test_requests_shrink_until_they_arrive(
    pair: LinkedClusters, connection_ms: float, body_bytes_max: float, is_live: bool
) -> None:
    create(pair)
    if is_live:
        pair.link()
        for _ in range(2):
            load(pair, 1, 1)
            pair.flush()
    pair.wan.bytes_per_s = 4_000
    pair.wan.connection_ms = connection_ms
    pair.wan.body_bytes_max = body_bytes_max
    load(pair, 4, 400)
    if not is_live:
        pair.link()
    catch_up(pair, 300)


def test_a_row_that_a_proxy_refuses_stops_only_its_table(pair: LinkedClusters) -> None:
    pair.edge("CREATE TABLE images (meter TAG, image BLOB)")
    pair.edge(f"INSERT INTO images VALUES (1, 'a', X'{random.Random(1).randbytes(9_000).hex()}')")
    create(pair)
    load(pair, 2, 400)
    pair.wan.body_bytes_max = 5_000
    pair.link()
    with pytest.raises(CallerError, match=r"'images' is stopped: cannot send a row .* status 413"):
        pair.flush()
    assert pair.center("SELECT count(*) FROM meters") == [(800,)]
    pair.wan.body_bytes_max = math.inf
    assert_equal(pair, 1, "length(image)", "images")


@pytest.mark.slow
def test_many_active_tables_share_their_round_trips(pair: LinkedClusters) -> None:
    tables = [f"t{number}" for number in range(30)]
    for table in tables:
        create(pair, table)
        load(pair, 1, 1, table=table)
    pair.wan.bytes_per_s = 32_000
    pair.wan.connection_ms = 30_000
    pair.link()
    catch_up(pair, 60, tables)
    earlier = len(pair.wan.requests)
    assert {name: result[0] for name, result in verify(pair).items()} == dict.fromkeys(tables, "EQUAL")
    assert len(pair.wan.requests) - earlier < len(tables)


@pytest.mark.parametrize("fate", [Fate.LOST, Fate.UNANSWERED])
def test_one_request_per_connection_is_enough_to_copy_delete_and_verify(pair: LinkedClusters, fate: Fate) -> None:
    create_meters(pair.edge)
    insert(pair.edge, range(0, 200 * WEEK_MS, 40 * WEEK_MS))
    pair.wan.round_trip_ms = 20
    pair.wan.fate_of = cutting_after(1, fate)
    pair.link()
    assert_equal(pair, 10)
    pair.edge("DELETE FROM meters WHERE meter = 'a'")
    assert_equal(pair, 5)
    assert verify(pair) == {"meters": ("EQUAL", 5, 0, 0, 0)}


def test_outages_between_connections_repeat_no_comparison(pair: LinkedClusters) -> None:
    async def interrupt() -> None:
        for _ in range(20):
            await asyncio.sleep(15 if pair.wan.is_cut else 8)
            pair.wan.is_cut = not pair.wan.is_cut

    create(pair)
    load(pair, 40, 100)
    pair.wan.bytes_per_s = 8_000
    pair.link()
    pair.simulation.spawn(interrupt())
    pair.wait(20_000)
    assert link_status(pair.edge)["unsent"] is not None
    catch_up(pair, 300)
    slices = [request.piece for request in pair.requests() if isinstance(request, messages.Compare)]
    assert sum(piece.low == 0 and piece.parts == 1 for piece in slices) == 1


def test_changes_that_were_claimed_during_an_outage_arrive(pair: LinkedClusters) -> None:
    create_meters(pair.edge)
    insert(pair.edge, range(5))
    pair.link()
    pair.flush()
    pair.wan.is_cut = True
    insert(pair.edge, [5])
    pair.wait(2_000)
    pair.edge("DELETE FROM meters WHERE time = 1")
    create(pair, "pumps")  # its trackers are created by a claim
    pair.wait(20_000)
    pair.edge("DROP TABLE pumps")
    pair.wan.is_cut = False
    assert_equal(pair, 10)


@pytest.mark.slow
@pytest.mark.parametrize("obstacle", ["proxy", "slow center"])
def test_all_tables_arrive_if_their_requests_cannot_be_sent_together(pair: LinkedClusters, obstacle: str) -> None:
    tables = [f"t{number}" for number in range(8)]
    for table in tables:
        create(pair, table)
        load(pair, 1, 30, table=table)
    pair.wan.connection_ms = 5_000
    with {
        "proxy": patch.object(pair.wan, "body_bytes_max", 2_000),
        "slow center": patch.object(receiver, "BUNDLE_MS", 0),
    }[obstacle]:
        pair.link()
        catch_up(pair, 60, tables)
