"""No query blocks the event loop for more than 10 ms, even with many series, rows or windows.

The tests measure the CPU time of the loop's thread, so other load does not matter. They use the best of three runs, to
exclude page faults.
"""

import gc
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.common.limits import LOOP_BLOCKED_MS_MAX
from tests.query.loop_monitor import WatchedNode
from tests.support.processes import Processes
from tests.support.replay import TranscriptSession

pytestmark = pytest.mark.slow

DEVICES, MEASUREMENTS, ROWS = 1_000, 10, 60_000
TRIES = 3
HOST = "127.0.0.1"
QUERIES = [
    "SHOW TIMESERIES",
    "SHOW TIMESERIES root.big.* LIMIT 9000",
    "SHOW LATEST TIMESERIES root.big",
    "SHOW DEVICES",
    "COUNT TIMESERIES",
    "COUNT TIMESERIES root GROUP BY LEVEL=2",
    "COUNT NODES root LEVEL=3",
    "COUNT DEVICES",
    "SHOW CHILD PATHS root.big.*",
    "SELECT count(*) FROM root.big",
    "SELECT count(*) FROM root.big GROUP BY LEVEL=1",
    "SELECT count(*), max_value(*) FROM root.big ALIGN BY DEVICE",
    "SELECT LAST * FROM root.big",
    "SELECT s1 FROM root.big.* WHERE time < 100",
    "SELECT * FROM root.big ALIGN BY DEVICE",
    "SELECT * FROM root.long.d",
    "SELECT d0, d1 FROM root.long.d WHERE d0 > 0.5 ORDER BY TIME DESC",
    "SELECT t FROM root.long.d WHERE t LIKE '%99%'",
    "SELECT count(d0), avg(d1) FROM root.long.d GROUP BY ([0, 60000), 1ms)",
    "SELECT avg(d0) FROM root.long.d WHERE d1 > 0.5 GROUP BY ([0, 60000), 100ms)",
    "SELECT top_k(d0, 'k'='100'), sin(d1) FROM root.long.d",
    "SELECT * FROM root.long.d DISABLE ALIGN",
    f"SELECT {', '.join(f'd{n}.s{m}' for n in range(500) for m in range(10))} FROM root.big",
]


@pytest.fixture(scope="module")
def watched(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[WatchedNode, int]]:
    directory = tmp_path_factory.mktemp("watched")
    keys = {"max_deduplicated_path_num": 20_000}
    with Processes(directory, 1, 1, **keys) as cluster:
        port = cluster.ports[0]
    with WatchedNode(cluster.member(1).directory) as node:
        yield node, port


@pytest.fixture(scope="module")
def peer(watched: tuple[WatchedNode, int]) -> Iterator[TranscriptSession]:
    _, port = watched
    session = TranscriptSession(HOST, port, {})
    fill(session)
    yield session
    session.close()


def tablet(peer: TranscriptSession, device: str, names: list[str], kind: int, values: bytes, times: Any) -> None:
    request = peer.types.TSInsertTabletReq(
        peer.session, device, names, values, times.astype(">i8").tobytes(), [kind] * len(names), len(times)
    )
    status = peer.client.insertTablet(request)
    assert status.code == 200, status


def fill(peer: TranscriptSession) -> None:
    names = [f"s{index}" for index in range(MEASUREMENTS)]
    times = np.arange(3)
    values = np.arange(3 * MEASUREMENTS, dtype=np.float64).astype(">f8").tobytes()
    for number in range(DEVICES):
        tablet(peer, f"root.big.d{number}", names, 4, values, times)
    random = np.random.default_rng(1)
    for index in range(0, ROWS, 10_000):
        times = np.arange(index, index + 10_000)
        columns = random.random((4, 10_000)).astype(">f8").tobytes()
        tablet(peer, "root.long.d", ["d0", "d1", "d2", "d3"], 4, columns, times)
        strings = b"".join(len(text).to_bytes(4, "big") + text for text in (b"text %d" % time for time in times))
        tablet(peer, "root.long.d", ["t"], 5, strings, times)


def all_blocks(peer: TranscriptSession, sql: str) -> int:
    """Fetch a query's whole result without decoding it, and return the number of blocks."""
    types = peer.types
    response = peer.client.executeStatement(types.TSExecuteStatementReq(peer.session, sql, peer.statement, 10_000))
    assert response.status.code == 200, response.status
    blocks, aligned = 1, response.nonAlignQueryDataSet is None
    while True:
        request = types.TSFetchResultsReq(peer.session, sql, 10_000, response.queryId, aligned)
        more = peer.client.fetchResults(request)
        assert more.status.code == 200, more.status
        if not more.hasResultSet:
            break
        blocks += 1
    return blocks


@pytest.mark.parametrize("sql", QUERIES, ids=lambda sql: sql[:60])
def test_large_query_does_not_block_the_event_loop(
    watched: tuple[WatchedNode, int], peer: TranscriptSession, sql: str, record_property: Callable[..., None]
) -> None:
    node, _ = watched
    best = (1e9, "")
    for _ in range(TRIES):
        gc.collect()
        gc.disable()  # a collection would scan the test suite's objects; a real node freezes its heap at startup
        try:
            node.reset()
            all_blocks(peer, sql)
        finally:
            gc.enable()
        best = min(best, node.longest)
        if best[0] <= LOOP_BLOCKED_MS_MAX:
            break
    record_property("loop_ms", best[0])
    assert best[0] <= LOOP_BLOCKED_MS_MAX, f"{best[0]:.1f} ms: {best[1]}"
