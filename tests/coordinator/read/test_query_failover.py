"""Queries return all rows when a node that they read from is killed or removed."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest

from tests.support.processes import Processes
from tests.support.replay import TranscriptSession

pytestmark = pytest.mark.slow

ROWS = 30_000
DEVICES = [f"root.fail{number}.d" for number in range(6)]  # each node leads some of them
BLOCK = 500
HOST = "127.0.0.1"
SQL = f"SELECT s0, s1 FROM {', '.join(DEVICES)}"


@pytest.fixture
def peers(cluster: Processes) -> Iterator[list[TranscriptSession]]:
    cluster.launch(*[number for number in (1, 2, 3) if cluster.pid(number) is None])
    cluster.wait()
    sessions = [TranscriptSession(HOST, port, {}) for port in cluster.ports]
    yield sessions
    for session in sessions:
        session.transport.close()


def fill(peer: TranscriptSession) -> None:
    for index in range(0, ROWS, 10_000):
        times = np.arange(index, index + 10_000)
        values = np.tile(times.astype(">f8"), 2).tobytes()
        for device in DEVICES:
            request = peer.types.TSInsertTabletReq(
                peer.session, device, ["s0", "s1"], values, times.astype(">i8").tobytes(), [4] * 2, 10_000
            )
            status = peer.client.insertTablet(request)
            assert status.code == 200, status


def begin(peer: TranscriptSession, sql: str = SQL) -> Any:
    types = peer.types
    response = peer.client.executeStatement(types.TSExecuteStatementReq(peer.session, sql, peer.statement, BLOCK))
    assert response.status.code == 200, response.status
    return response


def fetch_remaining(peer: TranscriptSession, response: Any, seen: int, pause_s: float = 0) -> tuple[int, str]:
    """Fetch the rest of a result, and return the total row count and the error message, if any."""
    while True:
        time.sleep(pause_s)
        more = peer.client.fetchResults(peer.types.TSFetchResultsReq(peer.session, SQL, BLOCK, response.queryId, True))
        if more.status.code != 200:
            return seen, f"{more.status.code}: {more.status.message}"
        if not more.hasResultSet:
            return seen, ""
        seen += len(more.queryDataSet.time) // 8


@pytest.mark.parametrize("victim", [2, 3])
def test_a_query_survives_the_death_of_a_node(cluster: Processes, peers: list[TranscriptSession], victim: int) -> None:
    fill(peers[0])
    response = begin(peers[0])
    cluster.kill(victim)
    assert fetch_remaining(peers[0], response, len(response.queryDataSet.time) // 8) == (ROWS, "")
    again = begin(peers[0])
    assert fetch_remaining(peers[0], again, len(again.queryDataSet.time) // 8) == (ROWS, "")
    count = begin(peers[0], f"SELECT count(s0), sum(s1), last_value(s1) FROM {DEVICES[0]}")
    values = [
        np.frombuffer(values, kind)[0]
        for values, kind in zip(count.queryDataSet.valueList, (">i8", ">f8", ">f8"), strict=True)
    ]
    assert values == [ROWS, ROWS * (ROWS - 1) / 2, ROWS - 1]
    assert peers[0].run_sql("KILL QUERY") == ["ok"], "those of the dead node are over"


def test_a_query_survives_the_removal_of_a_node(new_cluster: Callable[..., Processes]) -> None:
    with new_cluster(nodes=4, replication=2) as cluster:
        through, leaving = (TranscriptSession(HOST, cluster.ports[index], {}) for index in (0, 3))
        fill(through)
        response, leaving_response = begin(through), begin(leaving)
        with ThreadPoolExecutor(1) as threads:
            removal = threads.submit(cluster.remove, 4, through=1)
            # takes longer than the removal
            assert fetch_remaining(leaving, leaving_response, BLOCK, pause_s=0.2) == (ROWS, "")
            assert not removal.done()
            assert removal.result().returncode == 0
        assert fetch_remaining(through, response, BLOCK) == (ROWS, "")
        for peer in (through, leaving):
            peer.transport.close()
