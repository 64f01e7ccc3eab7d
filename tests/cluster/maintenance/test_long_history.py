"""Background work and reports cost about the same with four times the history. Calls and disk accesses are counted."""

from __future__ import annotations

import cProfile
from collections.abc import Callable, Iterator
from typing import NamedTuple
from unittest.mock import patch

import pytest

from iotdb_cluster.cluster.maintenance import cleanup
from iotdb_cluster.cluster.serving import census
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.node import ClusterNode
from iotdb_cluster.storage.disk.filenames import MANIFEST
from iotdb_cluster.storage.maintenance import sharing
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

pytestmark = pytest.mark.slow

DAYS = 100
GROWTH_MAX = 1.3
SEARCH_MS = 11_000  # includes a search for expired devices


class Cost(NamedTuple):
    calls: int
    disk_reads: int


class History(Trial):
    """A node with a table and a tree database, which have rows in one partition for each of some days."""

    def __init__(self, days: int) -> None:
        super().__init__(1, 1, replication=1, partition_interval_ms=DAY_MS, memtable_flush_bytes=1 << 26)
        self.sql = SqlSession(self)
        self.times = [self.world.clock.wall_ms() - day * DAY_MS for day in range(days)]
        self.sql("CREATE DATABASE plant")
        self.sql("CREATE TABLE meters (meter TAG, kw DOUBLE) WITH (TTL=10y)")
        self.sql("INSERT INTO meters VALUES " + ",".join(f"({time}, 'a', 1)" for time in self.times))
        tree = SqlSession(self, tables=False)
        tree("INSERT INTO root.db.kept(time, kw) VALUES " + ",".join(f"({time}, 1)" for time in self.times))
        tree(f"SET TTL TO root.db.brief.** {DAY_MS}")
        self.sql("FLUSH")
        self.simulation.run_until(SEARCH_MS)

    @property
    def node(self) -> ClusterNode:
        return self.nodes[1]

    def cost(self, work: Callable[[History], object]) -> Cost:
        reads = self.disk(1).reads
        with cProfile.Profile() as profile:
            work(self)
        return Cost(sum(entry.callcount for entry in profile.getstats()), self.disk(1).reads - reads)

    def searched_shards(self) -> int:
        """Wait for the next search for expired devices, and return the number of shards that it has read."""
        with patch.object(census, "live_devices", wraps=census.live_devices) as search:
            self.simulation.run_until(SEARCH_MS)
        return sum(len(call.args[0]) for call in search.call_args_list)


WORK: dict[str, Callable[[History], object]] = {
    "idle": lambda history: history.simulation.run_until(40_000),
    "metrics": lambda history: history.run(collect_metrics(history)),
    "doctor": lambda history: history.send_command(1, "checkup"),
    "groups": lambda history: history.send_command(1, "groups"),
}


async def collect_metrics(history: History) -> None:
    assert len(history.node.metrics()) > 10


def costs(days: int) -> Iterator[Cost]:
    with History(days) as history:
        history.send_command(1, "checkup")  # the first one of a process imports modules
        yield from map(history.cost, WORK.values())


def test_idling_and_reports_do_not_grow_with_the_history() -> None:
    for name, short, long in zip(WORK, list(costs(DAYS)), list(costs(4 * DAYS)), strict=True):
        assert long.calls <= GROWTH_MAX * short.calls, name
        assert long.disk_reads <= short.disk_reads, name


@pytest.mark.parametrize("days", [8, 32])
def test_search_for_expired_devices_reads_old_shards_only_if_needed(days: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cleanup, "FULL_SEARCH_MS", 0)
    with History(days) as history:
        history.sql(f"DELETE FROM meters WHERE time = {history.times[3] + 1}")
        assert history.searched_shards() == 2
        history.sql(f"INSERT INTO meters VALUES ({history.times[-1]}, 'retired', 1)")
        assert history.searched_shards() == days
        assert history.searched_shards() == 0
        assert history.sql("SHOW DEVICES FROM meters") == [("a",), ("retired",)]
        history.sql(f"DELETE FROM meters WHERE time = {history.times[-1]}")
        history.searched_shards()
        assert history.sql("SHOW DEVICES FROM meters") == [("a",)]


def test_search_for_expired_devices_reads_future_shards_only_if_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cleanup, "FULL_SEARCH_MS", 0)
    with History(4) as history:
        now = history.times[0]
        strays = [f"({now + day * DAY_MS}, 'a', 1)" for day in range(2, 22)]
        history.sql(f"INSERT INTO meters VALUES ({now}, 'b', 1), {','.join(strays)}")
        assert history.searched_shards() == 2
        history.sql(f"INSERT INTO meters VALUES ({now + 21 * DAY_MS}, 'ahead', 1)")
        assert history.searched_shards() == 24
        assert history.sql("SHOW DEVICES FROM meters") == [("a",), ("ahead",), ("b",)]


@pytest.mark.parametrize("flushes", [2, 8])
def test_restart_neither_replays_nor_syncs_finished_shards(flushes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sharing, "TIER_BYTES", 1)  # small shards would move into a shared file
    with Trial(1, 1, replication=1, partition_interval_ms=DAY_MS, shared_shards_min=0) as trial:
        tree = SqlSession(trial, tables=False)
        for time in range(flushes):
            tree(f"INSERT INTO root.db.d(time, kw) VALUES ({time}, 1), ({DAY_MS + time}, 1)")
            tree("FLUSH")
        trial.simulation.run_until(10_000)
        disk = trial.disk(1)
        with patch.object(disk, "sync_data", wraps=disk.sync_data) as syncs:
            trial.restart_all()
        manifests = {path: size for path, size in disk.files("/data") if path.endswith(MANIFEST)}
        assert len(manifests) == 2
        assert max(manifests.values()) < 300
        assert manifests.keys().isdisjoint(call.args[1] for call in syncs.call_args_list)
        assert tree("SELECT count(kw) FROM root.db.d") == [(2 * flushes,)]
