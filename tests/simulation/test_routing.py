"""The router opens only the shards that a read needs, with either transport, and agrees with a dict of points."""

from collections.abc import Iterator
from typing import Any

import pytest

from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.data.group import DataGroup
from tests.simulation.test_shards import DEVICES, Cluster
from tests.simulator.nodes import PARTITION_MS
from tests.simulator.world import Simulation
from tests.support.fast_path import set_fast_path

PARTITIONS = 14
NEWEST = PARTITIONS - 1
LAST_PARTITION = dict(zip(DEVICES, (NEWEST, NEWEST, NEWEST - 1, 5, 4, 0), strict=False))


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Simulation(3) as simulation:
        cluster = Cluster(simulation, 2, replication=2, partition_shards=2)
        for device, last in LAST_PARTITION.items():
            cluster.write([(device, partition * PARTITION_MS + 7) for partition in range(last + 1)])
        yield cluster


@pytest.fixture(params=[True, False], ids=["fast path", "distributed"])
def opened(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> set[int]:
    """Collect the partitions of the shards that are opened for reading."""
    partitions, reader, readers = set[int](), DataGroup.reader, DataGroup.readers

    def recording(self: DataGroup, database: int, key: int, *rest: Any) -> Any:
        partitions.add(key_partition(key))
        return reader(self, database, key, *rest)

    def recording_all(self: DataGroup, *arguments: Any) -> Any:
        by_key = readers(self, *arguments)
        partitions.update(map(key_partition, by_key))
        return by_key

    set_fast_path(monkeypatch, works=request.param)
    monkeypatch.setattr("iotdb_cluster.coordinator.read.result_cache.ResultCache.get", lambda *_: None)
    monkeypatch.setattr(DataGroup, "readers", recording_all)
    monkeypatch.setattr(DataGroup, "reader", recording)
    return partitions


def test_last_query_finds_points_in_any_round_of_its_partition_search(cluster: Cluster, opened: set[int]) -> None:
    for end in range(PARTITION_MS, (PARTITIONS + 1) * PARTITION_MS, PARTITION_MS):
        opened.clear()
        rows = cluster.select(f"SELECT LAST v FROM root.f.* WHERE time < {end}")
        expected = {
            f"{device}.v": (time, value) for (device, time), value in sorted(cluster.points.items()) if time < end
        }
        assert {row["Timeseries"].decode(): (row["Time"], float(row["Value"])) for row in rows} == expected
        assert max(opened) == end // PARTITION_MS - 1


@pytest.mark.parametrize(
    "select", ["SELECT LAST v FROM {}", f"SELECT v FROM {{}} WHERE time > {NEWEST * PARTITION_MS}"]
)
def test_recent_reads_open_only_the_newest_partition(cluster: Cluster, opened: set[int], select: str) -> None:
    rows = cluster.select(select.format(", ".join(DEVICES[:2])))
    assert {row["Time"] for row in rows} == {NEWEST * PARTITION_MS + 7}
    assert opened == {NEWEST}


@pytest.mark.parametrize("order", ["ASC", "DESC"])
def test_a_cursor_reads_all_partitions_in_order(cluster: Cluster, opened: set[int], order: str) -> None:
    rows = cluster.select(f"SELECT v FROM {DEVICES[0]} ORDER BY TIME {order}")
    expected = [(time, value) for (device, time), value in cluster.points.items() if device == DEVICES[0]]
    assert [(row["Time"], row[f"{DEVICES[0]}.v"]) for row in rows] == sorted(expected, reverse=order == "DESC")
    assert opened == set(range(PARTITIONS))
