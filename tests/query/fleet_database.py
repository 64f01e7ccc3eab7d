"""An irregular fleet of devices, stored both in the naive database's dicts and in a real schema and store.

Cursors read the dicts. Other requests go through the codec to the store, except within `reference_plans`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random
from typing import Any

import numpy as np
import pytest
from msgspec import structs

from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.value_types import DataType, Encoding
from iotdb_cluster.query import codec, requests
from iotdb_cluster.query.aggregation.device_states import merge_responses
from iotdb_cluster.query.devices.pages import merge_scans, parts_by_database
from iotdb_cluster.query.devices.sets import DatabaseSets, select_sets, selection_of
from iotdb_cluster.query.operators.window_aggregation import WindowRows
from iotdb_cluster.query.planner import choice, device_chunks, devices, tags
from iotdb_cluster.query.shard_reads.cursors import ReadableShard
from iotdb_cluster.query.shard_reads.pushdown import execute
from iotdb_cluster.runtime.world import RealFileSystem
from iotdb_cluster.schema import NO_FILTER, SchemaTree, SeriesSpec
from iotdb_cluster.storage import ShardId, Store
from tests.query.naive_database import NaiveDatabase

INTERVAL, END = 100, 300  # three time partitions
DATA_GROUPS = 2
TTL_RULES = {"root.b.north.**": 120, "root.b.d11": 40}  # the lowest visible time
TYPES = {
    "a": DataType.DOUBLE,
    "b": DataType.INT32,
    "c": DataType.FLOAT,
    "flag": DataType.BOOLEAN,
    "note": DataType.TEXT,
    "r": DataType.DOUBLE,  # rounded when read
    "n": DataType.INT64,
}
MODELS = (("a", "b"), ("a", "c", "note"), ("a", "b", "flag", "r"), ("b", "n", "note", "flag"))


def oldest(device: str) -> int:
    if device.startswith("root.b.north."):
        return TTL_RULES["root.b.north.**"]
    return TTL_RULES.get(device, INT64_MIN)


def _value(random: Random, kind: DataType) -> Any:
    if kind is DataType.TEXT:
        return random.choice([b"", b"on", b"off", "später".encode()])
    if kind is DataType.BOOLEAN:
        return random.random() < 0.6
    return random.randint(-9, 9) if kind in (DataType.INT32, DataType.INT64) else round(random.uniform(-9, 9), 3)


@contextmanager
def reference_plans() -> Iterator[None]:
    """Plan series by series, without pushed expressions or early stops, and read only the dicts."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(choice, "has_plan_by_set", lambda *_: False)
        patch.setattr(devices, "is_divisible_by_time", lambda _: False)
        patch.setattr(device_chunks, "CHUNK_DEVICES_MAX", 1)
        patch.setattr(tags, "MERGED_SERIES_MIN", tags.TAGGED_SERIES_MAX)
        patch.setattr(WindowRows, "plan_pushdown", lambda _: None)
        for request in ("MatchSets", "ReadPages", "Aggregate", "Latest"):
            patch.delattr(FleetDatabase, f"on_{request}")
        yield


class FleetDatabase(NaiveDatabase):
    def __init__(self, directory: Path, seed: int, devices: int, named: Sequence[str] = ()) -> None:
        super().__init__(interval=INTERVAL, batch_rows=1_000)
        random = Random(seed)
        self.trees = {path: SchemaTree(path) for path in ("root.a", "root.b")}
        self.groups = dict.fromkeys(self.trees)
        self.store = Store.open(RealFileSystem(), str(directory))
        for database in (1, 2):
            for partition in range(END // INTERVAL):
                self.store.open_shard(ShardId(database, partition), (1, 0))
        for number in range(devices):
            site = random.choice(["", "", "north.", "south.x."])
            name = random.choice([f"d{number}"] * 6 + [f"d-{number}", f"{number}"]) if number != 11 else "d11"
            device = "root.b.d11" if number == 11 else f"root.{random.choice('aab')}.{site}{name}"
            self._add_device(random, device, random.choice([0, 1, 3, 8, 8, 8, 20, 20]) if number != 5 else 250)
        for device in named:
            self._add_device(random, device, 20)
        self._write(flushed=True)
        self._write(flushed=False)

    def _add_device(self, random: Random, device: str, rows: int) -> None:
        times = random.sample(range(0, END, 1 if rows > 20 else 5), rows)
        for name in random.choice(MODELS):
            path, encoding = f"{device}.{name}", Encoding.RLE if name == "r" else Encoding.PLAIN
            tags = (("site", random.choice("xyz")),) if random.random() < 0.8 else ()
            alias = "alpha" if name == "a" and random.random() < 0.3 else None
            self.create(path, TYPES[name], encoding, visible_from=oldest(device), tags=tags, alias=alias)
            self.trees[device[:6]].create_series(SeriesSpec(path, TYPES[name], encoding, alias=alias, tags=dict(tags)))
            for time in times:
                if random.random() < 0.8:
                    self.put(path, time, _value(random, TYPES[name]))

    def _write(self, *, flushed: bool) -> None:
        """Write the first partition and two thirds of the later points into files, and the others into memtables."""
        blocks: dict[ShardId, list[Tablet]] = {}
        for path, points in self.points.items():
            series = self.series[path]
            for partition in range(END // INTERVAL):
                times = [time for time in points if time // INTERVAL == partition]
                times = [time for time in times if bool(time % 3 or not partition) == flushed]
                if times:
                    column = Column.of(series.type, [points[time] for time in times])
                    shape = shape_of((series.measurement,), (series.type,))
                    tablet = Tablet(series.device, shape, np.array(times), [column])
                    blocks.setdefault(ShardId(series.database_id, partition), []).append(tablet)
        for shard, tablets in blocks.items():
            self.store.write(shard, 1, 1 if flushed else 2, tablets)
        for job in self.store.seal() if flushed else ():
            job.run()
            job.finish()

    def visible(self, path: str) -> dict[int, Any]:
        lowest = self.series[path].visible_from
        return {time: value for time, value in sorted(self.points.get(path, {}).items()) if time >= lowest}

    def on_MatchSets(self, request: requests.MatchSets) -> Any:  # noqa: N802
        return selection_of(
            [
                DatabaseSets(path, number, select_sets(tree, request.groups, NO_FILTER, 2), oldest, list(TTL_RULES))
                for number, (path, tree) in enumerate(self.trees.items(), 1)
            ]
        )

    @contextmanager
    def stored_shards(self, database: int, partitions: range) -> Iterator[list[ReadableShard]]:
        with ExitStack() as pins:
            shards = []
            for partition in partitions:
                reader = self.store.reader(ShardId(database, partition))
                pins.callback(reader.close)
                shards.append(ReadableShard(reader, partition * INTERVAL, (partition + 1) * INTERVAL - 1))
            yield shards

    def _at_data_groups(self, request: Any) -> list[tuple[list[int], Any]]:
        responses = []
        for database, indexes in parts_by_database(request.parts).items():
            own = structs.replace(request, parts=tuple(request.parts[index] for index in indexes))
            for group in range(DATA_GROUPS):
                with self.stored_shards(database, range(group, END // INTERVAL, DATA_GROUPS)) as shards:
                    response = execute(shards, codec.decode_request(codec.encode_request(own)))
                    responses.append((indexes, codec.decode_response(own, codec.encode_response(own, response))))
        return responses

    def on_ReadPages(self, request: requests.ReadPages) -> Any:  # noqa: N802
        return merge_scans(request, self._at_data_groups(request))

    def on_Aggregate(self, request: Any) -> Any:  # noqa: N802
        return merge_responses([response for _, response in self._at_data_groups(request)])

    on_Latest = on_Aggregate  # noqa: N815
