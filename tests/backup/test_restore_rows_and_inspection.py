"""Both ways to restore a shard, as rows and as files, against a dictionary of its points."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise, product
from random import Random
from unittest.mock import patch

import numpy as np

from iotdb_cluster.backup.restore import rows
from iotdb_cluster.backup.restore.inspection import ShardInspector
from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.data.blocks import encoded_bytes
from iotdb_cluster.data.entries import InstalledCounts
from iotdb_cluster.meta import DatabaseRecord
from iotdb_cluster.schema import SchemaTree, SeriesSpec
from iotdb_cluster.storage import ShardId, Store
from iotdb_cluster.storage.read import piece_tablets
from iotdb_cluster.storage.read.checksum import shard_checksum
from iotdb_cluster.tables.layout import ROW_MARKER
from tests.simulator.disk import SimulatedDisk
from tests.storage.store_model import flush

SHARD, COPY = ShardId(1, 0), ShardId(2, 0)
DEVICES = [f"root.a.d{number}" for number in range(4)]
TYPES = {ROW_MARKER: DataType.INT32, "x": DataType.INT64, "s": DataType.TEXT, "t": DataType.TEXT}
SHAPE = shape_of(tuple(TYPES), tuple(TYPES.values()))
Points = dict[tuple[str, str, int], object]  # by device, measurement and time


def points_of(tablets: list[Tablet]) -> Iterator[tuple[tuple[str, str, int], object]]:
    for tablet in tablets:
        for name, column in zip(tablet.shape.measurements, tablet.columns, strict=True):
            cells = zip(tablet.devices.of_rows(len(tablet)), tablet.times.tolist(), column.tolist(), strict=True)
            yield from (((device, name, time), value) for device, time, value in cells if value is not None)


class RandomShard:
    """A flushed shard with nulls and overwrites, a schema that may lack some of its series, and perhaps TTLs."""

    def __init__(self, rng: Random) -> None:
        self.store = Store.open(SimulatedDisk().mount(), "/store")
        self.store.open_shard(SHARD, (1, 0))
        self.points: Points = {}
        for index in range(1, rng.randint(2, 3)):
            times = range(first := rng.choice([0, 2, 3]), first + 3)
            tablets = []
            for device in rng.sample(DEVICES, 3):
                columns = []
                for kind in TYPES.values():
                    share = rng.choice([0, 0.5, 1, 1])
                    values = [rng.randbytes(2) if kind is DataType.TEXT else rng.randrange(99) for _ in times]
                    columns.append(Column.of(kind, [value if rng.random() < share else None for value in values]))
                tablets.append(Tablet(device, SHAPE, np.array(times), columns))
            self.points.update(points_of(tablets))
            self.store.write(SHARD, 1, index, tablets)
            flush(self.store)

        series = list(product(DEVICES, TYPES))
        self.undeclared = set(rng.sample(series, rng.choice([0, 1, 4])))
        self.undeclared |= set(series) - {key[:2] for key in self.points}
        self.schema = SchemaTree("root.a")
        for device, name in series:
            kind = rng.choice([None, DataType.DOUBLE]) if (device, name) in self.undeclared else TYPES[name]
            if kind is not None:
                self.schema.ensure_series([SeriesSpec.default(f"{device}.{name}", kind)])
        self.fields = rng.choice([None, {ROW_MARKER, "x", "s"}])
        cutoffs = rng.sample([INT64_MIN, *range(7)], rng.randint(1, 2))
        self.valid_from = {device: rng.choice(cutoffs) for device in DEVICES}.get if rng.random() < 0.8 else None

    def counts(self, points: Points) -> tuple[int, int, int]:
        """Return the numbers of visible points, of rows, and of expired points or rows."""
        names = [name for _, name, _ in points]
        expired = [name for device, name, time in points if self.valid_from and time < self.valid_from(device)]
        if self.fields is None:
            return len(names), 0, len(expired)
        return names.count("x") + names.count("s"), names.count(ROW_MARKER), expired.count(ROW_MARKER)


def check_inspection(shard: RandomShard) -> None:
    inspector = ShardInspector(DatabaseRecord(1, "root.a"), shard.schema, shard.fields, shard.valid_from)
    with shard.store.reader(SHARD) as reader:
        groups = inspector.groups_of(reader.snapshot.files)
        assert all(group.is_declared() for group in groups) == shard.undeclared.isdisjoint(
            key[:2] for key in shard.points
        )
        assert inspector.count(reader, groups) == InstalledCounts(len(shard.points), *shard.counts(shard.points))


def check_inserts(shard: RandomShard, gaps: list[tuple[int, int]]) -> None:
    left_out: set[rows.TypedSeries] = set()
    row_reader = rows.RowReader(shard.schema, "root.b.c", left_out, shard.fields, shard.valid_from)
    with shard.store.reader(SHARD) as reader:
        inserts = list(row_reader.inserts([reader], gaps))
    tablets = [tablet for insert in inserts for tablet in insert]
    outside = [key for key in shard.points if not any(low <= key[2] <= high for low, high in gaps)]
    expected = {key: shard.points[key] for key in outside if key[:2] not in shard.undeclared}
    moved = [((device.replace("root.a", "root.b.c"), *rest), value) for (device, *rest), value in expected.items()]
    assert sorted(points_of(tablets)) == sorted(moved)
    assert left_out == {(device, name, TYPES[name]) for device, name, _ in outside - expected.keys()}
    assert row_reader.counts == rows.RestoredCounts(*shard.counts(expected))

    # Inserts are as full as the limit allows. They have no empty row, and each string column is apart.
    sizes = [list(map(encoded_bytes, insert)) for insert in inserts]
    assert all(len(own) == 1 or 0 < sum(own) <= rows.INSERT_BYTES for own in sizes)
    assert all(sum(own) + following[0] > rows.INSERT_BYTES for own, following in pairwise(sizes))
    for tablet in tablets:
        filled = {(device, time) for (device, _, time), _ in points_of([tablet])}
        assert (len(filled), {device for device, _ in filled}) == (len(tablet), set(tablet.devices.names))
        assert len(tablet.columns) == 1 or not {"s", "t"} & set(tablet.shape.measurements)
        assert len(tablet) == 1 or rows.INSERT_BYTES > 1
    shard.store.open_shard(COPY, (1, 0))
    shard.store.write(COPY, 1, 9, tablets)
    with shard.store.reader(COPY) as reader:
        assert row_reader.checksum == shard_checksum(reader)


def test_rows_and_files_have_the_declared_points_and_count_the_expired_ones() -> None:
    for rng in map(Random, range(50)):
        shard = RandomShard(rng)
        check_inspection(shard)
        limit = rng.choice([1, 60, 300, 9_999])
        with (
            patch.object(rows, "INSERT_BYTES", limit),
            patch.multiple(piece_tablets, INSERT_BYTES=limit, SMALL_PIECE_BYTES=rng.choice([1, 9_999])),
        ):
            check_inserts(shard, [(low, low + rng.randrange(3)) for low in rng.sample(range(6), rng.randrange(3))])
