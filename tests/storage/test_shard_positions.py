"""Tombstones, holes and spills at every bound of a few log positions and times, compared point by point."""

from contextlib import closing
from itertools import product
from random import Random

import pytest
from crc32c import crc32c

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.runtime.world import read_file
from iotdb_cluster.storage.disk.manifest import ManifestState
from iotdb_cluster.storage.shards.remains import Hole
from iotdb_cluster.storage.shards.shard import active_tombstones, applicable_tombstones
from iotdb_cluster.storage.shards.spill import Spill
from iotdb_cluster.storage.tombstones import Tombstone
from iotdb_cluster.storage.types import FileInfo
from tests.simulator.disk import SimulatedDisk


def points_in(hole: Hole | None) -> set[tuple[int, int]]:
    return set(product(range(hole.low[1], hole.high[1] + 1), range(hole[2], hole[3] + 1))) if hole else set()


def draw_hole(rng: Random) -> Hole:
    return Hole(*sorted((1, rng.randrange(4)) for _ in range(2)), *sorted(rng.choices(range(4), k=2)))


def test_holes_intersect_in_exactly_their_common_points() -> None:
    rng = Random(1)
    for _ in range(100):
        first, second = draw_hole(rng), draw_hole(rng)
        common, expected = first.intersection(second), points_in(first) & points_in(second)
        assert (points_in(common), common is None) == (expected, not expected)


def test_tombstone_is_kept_until_all_files_have_it_or_a_later_expiry_covers_it() -> None:
    rng = Random(2)
    for _ in range(200):
        bounds = (sorted([rng.choice((INT64_MIN, 1, 2)), rng.randrange(4)]) for _ in range(5))
        tombstones = [Tombstone((1, index), rng.choice((None, "a")), *times) for index, times in enumerate(bounds)]
        spans = [draw_hole(rng) for _ in range(rng.randrange(3))]
        files = [FileInfo("", "", 0, 0, *span[:2], (1, rng.randrange(4)), *span[2:]) for span in spans]
        active = active_tombstones(tombstones, files)
        assert active == [item for item in tombstones if item in active]
        for index, item in enumerate(tombstones):
            lacking = [file for file in files if file.high < item.position and file.folded < item.position]
            expiries = [
                later for later in tombstones[index + 1 :] if (later.pattern, later.low) == (item.pattern, INT64_MIN)
            ]
            assert (item in active) == (bool(lacking) and all(later.high < item.high for later in expiries))
            for file in files:
                hides = any(item.low <= time <= item.high for time in range(file.first_time, file.last_time + 1))
                assert (item in applicable_tombstones(file, tombstones)) == (hides and file in lacking)


def test_spill_adds_exactly_the_changes_between_the_shard_and_the_checkpoint() -> None:
    disk, files = SimulatedDisk(), {}
    disk.make_directories("/spill")
    for low, high in ((2, 2), (4, 5)):
        data = bytes([high] * 3)
        files[low] = FileInfo("", f"/spill/{low}", len(data), crc32c(data), (1, low), (1, high), (0, 0), 0, 0)
        with closing(disk.open(files[low].path, create=True)) as file:
            file.write(0, data)
    tombstones = [Tombstone((1, index), None, 0, 0) for index in (3, 6)]
    spill = Spill("/spill", ManifestState((1, 1), (1, 6), 5, files, tombstones))
    assert [index for index in range(8) if spill.up_to((1, index))] == [2, 3, 5, 6]

    for flushed, end in product((1, 2, 3), (3, 5, 6)):
        state = spill.up_to((1, end)).append_to(disk, "/shard", ManifestState((1, 0), (1, flushed), 7))
        writes = [read_file(disk, f"/shard/{info.name}")[0] for info in state.files.values()]
        changes = sorted(writes + [item.position[1] for item in state.tombstones])
        assert changes == [index for index in (2, 3, 5, 6) if flushed < index <= end]
        assert (state.flushed, list(state.files)) == ((1, end), list(range(7, state.next_file)))

    for damaged in (files[2]._replace(crc32c=0), files[2]._replace(bytes=2)):
        files[2] = damaged
        with pytest.raises(CorruptData):
            spill.append_to(disk, "/shard", ManifestState())
