"""Disk space comes back after DROP, DELETE and every form of TTL, without FLUSH, on idle and on full nodes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import KIB, MIB
from tests.simulator.client import SimulatedClient
from tests.simulator.disk import SimulatedDisk
from tests.simulator.nodes import CLIENT_PORT
from tests.support.simulated_cluster import Trial

pytestmark = pytest.mark.slow

DAY = 86_400_000
ROWS = 1_500
FREED_MS = 20_000  # well below the minute for which small deletions wait


def chunk_sizes(disk: SimulatedDisk, directory: str) -> Iterator[int]:
    for name in disk.list(directory):
        if name.endswith(".chunk"):
            file = disk.open(f"{directory}/{name}")
            yield file.size()
            file.close()
        elif name.startswith(("group-", "units", "shared")) or name[0].isdigit():
            yield from chunk_sizes(disk, f"{directory}/{name}")


class Space(Trial):
    """Three nodes with daily partitions; `points` is what was written, by device."""

    def __init__(self, **changes: Any) -> None:
        super().__init__(
            1, partition_interval_ms=DAY, memtable_flush_bytes=64 * MIB, undo_retention_ms=1_000, **changes
        )
        self.today = self.world.clock.wall_ms() // DAY * DAY
        self.points: dict[str, dict[int, float]] = {}

    def sql(self, *statements: str, version: str | None = "V_1_0") -> None:
        session = SimulatedClient(self.world, "node1", CLIENT_PORT, version=version)
        for statement in statements:
            self.run(session.execute(statement))

    def fill(self, *devices: str, days_ago: int = 10, days: int = 1, rows: int = ROWS) -> None:
        start = self.today - days_ago * DAY
        for device in devices:
            points = {start + row * days * DAY // rows: self.random.random() for row in range(rows)}
            self.points.setdefault(device, {}).update(points)
            self.sql(f"INSERT INTO {device}(time, v) VALUES {', '.join(map(str, points.items()))}")

    def flush(self) -> int:
        self.sql("FLUSH")
        return min(self.sizes())

    def sizes(self) -> list[int]:
        return [sum(chunk_sizes(self.disk(number), "/data/data")) for number in self.numbers]

    def until_at_most(self, size: float, limit_ms: int = FREED_MS) -> None:
        for _ in range(limit_ms // 1_000):
            if max(self.sizes()) <= size:
                return
            self.simulation.run_until(1_000)
        raise AssertionError(f"the nodes still have {self.sizes()} bytes, expected at most {size:.0f}")

    def read(self, device: str) -> dict[int, float]:
        session = SimulatedClient(self.world, "node1", CLIENT_PORT, version="V_1_0")
        return dict(self.run(session.points(f"{device}.v")))


@pytest.mark.parametrize("shared_shards_min", [1, 100], ids=["shared files", "own files"])
@pytest.mark.parametrize(
    "statement",
    [
        "DROP DATABASE root.big",
        "DELETE TIMESERIES root.big.**",
        "DELETE FROM root.big.d.*",
        "DELETE FROM root.big.d.v WHERE time > {start}",
        "DELETE PARTITION root.big {partitions}",
        "SET TTL TO root.big 1000",
        "SET TTL TO root.big.** 1000",
        "SET TTL TO root.big.d 1000",
    ],
)
def test_idle_cluster_frees_disk_space_after_a_drop_delete_or_ttl(statement: str, shared_shards_min: int) -> None:
    with Space(shared_shards_min=shared_shards_min) as trial:
        trial.fill("root.other.d", rows=10)
        trial.fill("root.big.d", days=2)
        before, start = trial.flush(), trial.today - 10 * DAY
        text = statement.format(start=start, partitions=f"{start // DAY}, {start // DAY + 1}")
        trial.sql(text, version=None if "PARTITION" in text else "V_1_0")
        trial.until_at_most(before / 5)
        assert trial.read("root.other.d") == trial.points["root.other.d"]
        trial.verify()


def test_longer_and_infinite_ttls_below_a_short_one_keep_their_points() -> None:
    kept = ["root.p.keep", "root.p.long.d", "root.p.long.deep.d", "root.p.`a.b`", "root.p.long.short"]
    expired = ["root.p.d", "root.p.keep.child", "root.p.keeper", "root.p.long", "root.p.long.short.d", "root.p.a.b"]
    with Space() as trial:
        trial.fill(*kept, *expired, rows=300)
        trial.fill("root.p.d", days_ago=0, rows=5)
        before = trial.flush()
        trial.sql(
            "SET TTL TO root.p.keep INF",
            "SET TTL TO root.p.`a.b` INF",
            f"SET TTL TO root.p.long.** {100 * DAY}",
            f"SET TTL TO root.p.long.short.** {3 * DAY}",
            f"SET TTL TO root.** {2 * DAY}",
        )
        trial.until_at_most(before * 0.55)
        trial.simulation.run_until(10_000)
        entries = [machine.data.applied for machine in trial.machines(1).values()]
        trial.simulation.run_until(15_000)
        assert [machine.data.applied for machine in trial.machines(1).values()] == entries, "expiry repeats itself"
        trial.sql("SET TTL TO root.** INF", "SET TTL TO root.p.long.short.** INF")
        trial.restart_all()
        for device, points in trial.points.items():
            valid = {time: value for time, value in points.items() if device in kept or time >= trial.today}
            assert trial.read(device) == valid, device
        trial.verify()


@pytest.mark.parametrize("statement", [f"SET TTL TO root.thin {3 * DAY}", "DELETE FROM root.thin.** WHERE time < {}"])
def test_shared_file_with_mostly_deleted_points_is_rewritten(statement: str) -> None:
    with Space() as trial:
        trial.fill("root.thin.d", days_ago=60, days=60, rows=6_000)
        before, cut = trial.flush(), trial.today - 3 * DAY
        trial.sql(statement.format(cut))
        trial.until_at_most(before / 5)
        recent = {time: value for time, value in trial.points["root.thin.d"].items() if time >= cut + DAY}
        assert {time: value for time, value in trial.read("root.thin.d").items() if time >= cut + DAY} == recent
        trial.verify()


def test_a_large_delete_frees_space_in_a_partition_that_is_being_written() -> None:
    with Space() as trial:
        trial.fill("root.p.gone")
        before, start = trial.flush(), trial.today - 10 * DAY
        trial.sql(f"INSERT INTO root.p.live(time, v) VALUES ({start}, 1.5)", "DELETE TIMESERIES root.p.gone.v")
        trial.until_at_most(before / 5)
        assert trial.read("root.p.live") == {start: 1.5}


def test_a_small_delete_frees_space_without_a_flush() -> None:
    with Space() as trial:
        trial.fill("root.p.d")
        before = trial.flush()
        trial.sql(f"DELETE FROM root.p.d.v WHERE time < {trial.today - 10 * DAY + DAY // 5}")
        trial.until_at_most(before * 0.9, 80_000)


@pytest.mark.parametrize("full", [(1, 2, 3), (2,)], ids=["all nodes", "one follower"])
@pytest.mark.parametrize("statement", ["DROP DATABASE root.p", "DELETE FROM root.p.**", "SET TTL TO root.p.** 1000"])
def test_nodes_with_full_disks_free_space_after_a_drop_delete_or_ttl(statement: str, full: tuple[int, ...]) -> None:
    with Space(disk_free_min_bytes=MIB) as trial:
        trial.fill("root.p.d")
        trial.flush()
        for number in full:
            trial.disk(number).capacity = trial.disk(number).used_bytes + 128 * KIB
        trial.simulation.run_until(6_000)
        trial.sql("PURGE UNDO", statement)
        trial.until_at_most(0)


def test_a_full_follower_that_is_behind_frees_a_dropped_database() -> None:
    with Space(disk_free_min_bytes=MIB) as trial:
        trial.fill("root.p.d")
        trial.flush()
        trial.disk(2).capacity = trial.disk(2).used_bytes + 16 * KIB
        trial.simulation.run_until(6_000)
        trial.fill("root.p.d", days_ago=20, days=10, rows=100)  # inserts that node 2 declines, in all groups
        trial.fill("root.other.d", rows=10)
        trial.sql("PURGE UNDO", "DROP DATABASE root.p")
        trial.simulation.run_until(10_000)
        assert trial.sizes()[1] == 0
        trial.disk(2).capacity = None
        trial.simulation.run_until(5_000)
        trial.verify()
        assert trial.read("root.other.d") == trial.points["root.other.d"]


def test_rows_whose_flush_was_refused_on_a_full_disk_are_flushed_once_there_is_room() -> None:
    with Space() as trial:
        trial.fill("root.p.d", rows=10)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(trial.disk(1), "free_bytes", lambda _: 0)
            with pytest.raises(CallerError, match="the disk is full"):
                trial.sql("FLUSH root.p", version=None)
        assert trial.sizes()[0] == 0
        assert trial.flush() > 0
        assert trial.read("root.p.d") == trial.points["root.p.d"]
        trial.verify()
