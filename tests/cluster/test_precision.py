"""Partitions, TTLs, windows, now() and imports all follow the cluster's `timestamp_precision`."""

import re
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from iotdb_cluster.common.precision import PER_SECOND
from tests.support import processes
from tests.support.processes import Processes
from tests.support.replay import TranscriptSession

pytestmark = pytest.mark.slow

JANUARY_2021 = 1_609_459_200
DAY = 86_400


def ok(peer: TranscriptSession, *statements: str) -> None:
    for sql in statements:
        assert peer.run_sql(sql) == ["ok"], sql


def times(peer: TranscriptSession, sql: str) -> list[int]:
    return [int(line.split(" | ")[0]) for line in peer.run_sql(sql)[1:]]


@pytest.fixture(params=["us", "ns"])
def node(request: pytest.FixtureRequest, new_cluster: Callable[..., Processes]) -> Any:
    """A node with the parameter's precision, a session, and the number of ticks per second."""
    with new_cluster(nodes=1, timestamp_precision=request.param) as cluster:
        peer = TranscriptSession("127.0.0.1", cluster.ports[0], {})

        def shell(text: str) -> Any:
            return processes.run_tool("cli", "-p", str(cluster.ports[0]), "-e", text)

        unit, second = request.param, PER_SECOND[request.param]
        yield SimpleNamespace(cluster=cluster, peer=peer, unit=unit, second=second, shell=shell)
        peer.close()


def test_partitions_ttls_windows_and_imports_use_the_timestamp_precision(
    node: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TZ", "UTC")  # for the shell
    assert node.peer.client.getProperties().timestampPrecision == node.unit
    check_partitions(node)
    check_ttl(node)
    check_windows(node)
    check_now(node)
    check_import(node, tmp_path)
    assert node.cluster.complaints() == []


def check_partitions(node: Any) -> None:
    rows = [f"({(JANUARY_2021 + day * DAY) * node.second}, {day})" for day in range(100)]
    ok(node.peer, *(f"INSERT INTO root.weeks.d(timestamp, a) VALUES{row}" for row in rows))
    words = ("-path", "root.weeks", "-st", f"{JANUARY_2021 * node.second}")
    output = node.cluster.nodetool("partition", *words, "-et", f"{(JANUARY_2021 + 99 * DAY) * node.second}").stdout
    assert output.count("DATA<") == 15
    week = 604_800 * node.second
    (ticks,) = re.findall(
        r"DATA<root.weeks, (\d+), \1>", node.cluster.nodetool("partition", "-path", "root.weeks").stdout
    )
    assert abs(int(ticks) / node.second - time.time()) < 60
    second_of_year = JANUARY_2021 * node.second // week + 1
    ok(node.peer, f"DELETE PARTITION root.weeks {second_of_year}")
    left = times(node.peer, f"SELECT a FROM root.weeks.d WHERE time < {(second_of_year + 1) * week}")
    assert left == [(JANUARY_2021 + day * DAY) * node.second for day in range(6)]  # Thursdays begin a partition


def check_ttl(node: Any) -> None:
    now = int(time.time())
    for age in (7_200, 0):
        ok(node.peer, f"INSERT INTO root.fading.d(timestamp, a) VALUES({(now - age) * node.second}, {age})")
    ok(node.peer, "SET TTL TO root.fading 3600000")
    assert times(node.peer, "SELECT a FROM root.fading.d") == [now * node.second]
    late = f"INSERT INTO root.fading.d(timestamp, a) VALUES({(now - 7_200) * node.second}, 1)"
    assert node.peer.run_sql(late)[0] == "error 305"


def check_windows(node: Any) -> None:
    ok(node.peer, "INSERT INTO root.months.d(timestamp, a) VALUES(2021-02-15T12:00:00.000001, 1)")
    results = node.peer.run_sql("SELECT count(a) FROM root.months.d GROUP BY ([2021-01-01, 2021-04-01), 1mo)")[1:]
    starts = [(JANUARY_2021 + day * DAY) * node.second for day in (0, 31, 59)]
    assert results == [f"{start} | {count}" for start, count in zip(starts, (0, 1, 0), strict=True)]
    noon = (JANUARY_2021 + 45 * DAY + DAY // 2) * node.second
    window = f"[{noon}, {noon + 3 * node.second // 10**6}), 1us"
    results = node.peer.run_sql(f"SELECT count(a) FROM root.months.d GROUP BY ({window})")[1:]
    assert [line.split(" | ")[1] for line in results] == ["0", "1", "0"]


def check_now(node: Any) -> None:
    ok(node.peer, *["INSERT INTO root.quick.d(timestamp, a) VALUES(now(), 1)"] * 20)
    results = times(node.peer, "SELECT a FROM root.quick.d WHERE time > now() - 1h")
    assert len(results) == 20
    assert any(timestamp * 1000 % node.second for timestamp in results)


def check_import(node: Any, tmp_path: Path) -> None:
    digits = {"us": 6, "ns": 9}[node.unit]
    rows = [f"2021-01-01T00:00:00.{ticks:0{digits}}Z,{ticks}" for ticks in (1, 2)] + ["2250-01-01T00:00:00Z,3"]
    (tmp_path / "fine.csv").write_text("\n".join(["time,a", *rows]) + "\n")
    done = node.shell(f"import {tmp_path / 'fine.csv'}")
    assert done.returncode == 0, done.stdout + done.stderr
    assert times(node.peer, "SELECT a FROM root.fine")[:2] == [JANUARY_2021 * node.second + ticks for ticks in (1, 2)]
    shown = node.shell("SELECT a FROM root.fine").stdout
    assert all(row.split(",")[0] in shown for row in rows[:2])
