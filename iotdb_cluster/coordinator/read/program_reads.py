"""Reads the rows of a program from this node's replicas, without suspending."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence, Set
from contextlib import ExitStack

import numpy as np
from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.columns import Int64Array, RowBatch
from iotdb_cluster.common.limits import INLINE_CELLS_MAX
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.read.dependencies import SchemaVersion
from iotdb_cluster.coordinator.read.read_indexes import ReadIndexes
from iotdb_cluster.coordinator.read.shard_routes import ShardDirectory
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog, SlotLocation
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.query.aggregation.device_states import merge_responses
from iotdb_cluster.query.devices.pages import merge_scans
from iotdb_cluster.query.devices.subsets import DeviceSubset
from iotdb_cluster.query.programs import NotAProgram, Points, Program, ProgramRows
from iotdb_cluster.query.requests import Aggregate, Latest, ReadPages
from iotdb_cluster.query.shard_reads import pushdown
from iotdb_cluster.query.shard_reads.cursors import ReadableShard, readers_within
from iotdb_cluster.runtime.cancellation import Abandoned, interruptible
from iotdb_cluster.storage import (
    ScanCounters,
    ShardRead,
    ShardReader,
    end_rows,
    latest_points,
    scan_devices,
    scan_shards,
)
from iotdb_cluster.storage.read.flat import DeviceRead, read_flat
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.row_set import RowSet, concat_row_sets, merge_rows, output_column

CELLS_MAX = tunable(INLINE_CELLS_MAX, tests=(200,))
BYTES_MAX = 16 * INLINE_CELLS_MAX  # which only strings can reach
PARTITIONS_MAX = tunable(16, tests=(3,))
NEAREST_PARTITIONS = 2  # are tried first for the rows at one end of a time range

_Shards = list[tuple[int, SlotLocation]]  # their keys and locations, in the order of time


class RoundNeeded(Exception):
    """Raised if the replicas of some `groups` need a read barrier, after which the program must be bound again."""

    def __init__(self, groups: Sequence[int]) -> None:
        self.groups = groups


class ProgramReads:
    """The reads of one statement's program. Its methods raise NotAProgram, Abandoned, CallerError or CorruptData."""

    def __init__(self, node: NodeContext, catalog: SchemaCatalog, indexes: ReadIndexes) -> None:
        self._node = node
        self._catalog = catalog
        self._indexes = indexes
        self.rows_read = 0

    def schema(self, database: DatabaseRef) -> SchemaVersion:
        """Return this node's schema of a database. It may be outdated, which `run` finds out."""
        location = self._catalog.schema_location(database)
        if location.group not in self._node.driver.groups or self._node.meta.state.excludes_writers:
            raise NotAProgram
        if (schema := SchemaVersion.read(self._node, database, location)) is None:
            raise NotAProgram
        return schema

    def run(self, schema: SchemaVersion, program: Program) -> RowBatch:
        """Return the result of a program that was bound to this schema in the same turn. Also raises RoundNeeded."""
        rows = self._read(schema, program, -1 if program.is_latest else program.end_rows)
        if program.is_latest and any(column.valid is not None for column in rows.columns):
            rows = self._read(schema, program, 0)
        return program.finish(rows)

    def _read(self, schema: SchemaVersion, program: Program, end: int) -> ProgramRows:
        devices = program.devices
        rows_max = CELLS_MAX // (1 + len(program.series))
        if abs(end) * len(devices) > rows_max:
            raise Abandoned
        for directory, is_whole in self._directories(schema, program.low, program.high, end):
            routes = self._routes(schema, directory, devices)
            if program.low > program.high or not devices:
                routes = []
            if len(devices) == 1:
                rows = self._read_one(schema, _in_time_order(routes), program, end, rows_max)
            else:
                rows = self._read_many(schema, routes, program, end, rows_max)
            self.rows_read += len(rows.times)
            if is_whole or _fewest_rows(rows, len(devices)) >= abs(end):
                return rows
        raise Abandoned

    def latest(self, schema: SchemaVersion, device: str, series: Sequence[SeriesKey], low: int, high: int) -> Points:
        """Return the latest point of each series of a device that has one. Also raises RoundNeeded."""
        self.rows_read += 1
        for directory, is_whole in self._directories(schema, low, high, -1, nearest=1):
            with ExitStack() as pins:
                shards = self._pin(schema, _in_time_order(self._routes(schema, directory, [device])), pins)
                readers = readers_within(shards, low, high)
                found = latest_points(ShardRead(readers, [device], series, low, high, counters=ScanCounters()))
            points: Points = {}
            for indexes, times, column in found:
                points.update(
                    zip(indexes.tolist(), zip(times.tolist(), column.values.tolist(), strict=True), strict=True)
                )
            if is_whole or len(points) == len(series):
                return points
        raise Abandoned

    def execute(self, schema: SchemaVersion, request: Aggregate | Latest | ReadPages) -> object:
        """Return what the data groups would respond to a request. Also raises RoundNeeded."""
        parts = request.parts
        outputs = sum([len(part.devices) * len(part.outputs) for part in parts])
        if isinstance(request, Aggregate) and outputs * len(request.starts) > CELLS_MAX:
            raise Abandoned
        if isinstance(request, ReadPages):
            request = structs.replace(request, bytes_max=min(request.bytes_max, BYTES_MAX))
        end = (1 if request.earliest else -1) if isinstance(request, Latest) else 0
        for directory, is_whole in self._directories(schema, *request.span, end, nearest=1):
            responses, counters = [], ScanCounters()
            for members, shards in self._routes(schema, directory, [name for part in parts for name in part.devices]):
                subset = DeviceSubset.of(parts, list(range(len(parts))), members)
                with ExitStack() as pins:
                    own = structs.replace(request, parts=subset.parts)
                    responses.append((subset, pushdown.execute(self._pin(schema, shards, pins), own, counters)))
            self.rows_read += counters.rows_read
            if isinstance(request, ReadPages):
                return merge_scans(request, [subset.restore_pages(parts, pages) for subset, pages in responses])
            states = merge_responses([response for _, response in responses])
            if is_whole or sum(map(len, states.values())) == outputs:
                return states
        raise Abandoned

    def _directories(
        self, schema: SchemaVersion, low: int, high: int, end: int, nearest: int = NEAREST_PARTITIONS
    ) -> Iterator[tuple[ShardDirectory, bool]]:
        """Yield the partitions to try, and whether they are all. Unless `end` is 0, the `nearest` to it may suffice."""
        directory = ShardDirectory.of(schema.database, self._node.meta.state.slot_map, schema.state)
        directory = directory.between(low, high, self._node.partition_interval)
        for count in (nearest, PARTITIONS_MAX) if end else (PARTITIONS_MAX,):
            if len(directory.partitions) <= count:
                yield directory, True
            elif end:
                yield directory.split(count, oldest=end > 0)[0], False

    def _routes(
        self, schema: SchemaVersion, directory: ShardDirectory, devices: Sequence[str]
    ) -> list[tuple[Int64Array | None, _Shards]]:
        """Return the positions of the devices (None: all) and the shards of each route, if they may be read now."""
        location_of, groups, routes = self._catalog.location_of, {META_GROUP, schema.location.group}, []
        for members, listed in directory.routes(lambda: devices):
            if shards := [(key, location_of(slot)) for key, slot in listed]:
                groups.update([location.group for _, location in shards])
                routes.append((members, shards))
        self.require_current(groups)
        return routes

    def require_current(self, groups: Set[int]) -> None:
        """Raise unless this node's replicas of some groups may be read now."""
        if not groups <= self._node.driver.groups.keys():
            raise NotAProgram
        if unconfirmed := self._indexes.unconfirmed(groups):
            raise RoundNeeded(unconfirmed)

    def _open(self, schema: SchemaVersion, key: int, location: SlotLocation) -> ShardReader | None:
        data = self._node.machines[location.group].data
        try:
            return data.reader(schema.database.id, key, location.slot, location.epoch, schema.epoch)
        except NotReady as refusal:
            if not refusal.shard_closed:
                raise
            return None

    def _pin(self, schema: SchemaVersion, shards: _Shards, pins: ExitStack) -> list[ReadableShard]:
        return [
            ReadableShard.of_shard(pins.enter_context(reader), key, self._node.partition_interval)
            for key, location in shards
            if (reader := self._open(schema, key, location)) is not None
        ]

    def _read_one(
        self, schema: SchemaVersion, shards: _Shards, program: Program, end: int, rows_max: int
    ) -> ProgramRows:
        read = DeviceRead(program.devices[0], program.series, program.marker, program.low, program.high, end)
        pieces: list[RowSet] = []
        count = 0
        for key, location in reversed(shards) if end < 0 else shards:
            if (reader := self._open(schema, key, location)) is not None:
                with reader:
                    found = read_flat(reader, read, rows_max - count)
                pieces = found + pieces if end < 0 else pieces + found
                count += sum([len(piece.times) for piece in found])
                if 0 < abs(end) <= count:
                    break
        rows = concat_row_sets(pieces) if pieces else None
        if rows is not None and 0 < abs(end) < count:
            rows = rows[slice(end, None) if end < 0 else slice(end)]
        return _output(None, rows, program)

    def _read_many(
        self,
        schema: SchemaVersion,
        routes: Iterable[tuple[Int64Array | None, _Shards]],
        program: Program,
        end: int,
        rows_max: int,
    ) -> ProgramRows:
        width, pieces, owners = len(program.series), list[RowSet](), [np.zeros(0, np.int64)]
        for members, shards in routes:
            with ExitStack() as pins:
                read = ShardRead(
                    readers_within(self._pin(schema, shards, pins), program.low, program.high),
                    program.devices if members is None else [program.devices[index] for index in members.tolist()],
                    program.series if program.marker is None else [*program.series, program.marker],
                    program.low,
                    program.high,
                    slice_cells=2 * CELLS_MAX,
                    counters=ScanCounters(),
                    presence_only=() if program.marker is None else (width,),
                    bounds=program.bounds,
                )
                scan = scan_shards if program.bounds else scan_devices
                for rows in interruptible(end_rows(read, abs(end), newest=end < 0) if end else scan(read)):
                    if (rows_max := rows_max - len(rows)) < 0:
                        raise Abandoned
                    positions = rows.devices.astype(np.int64) if members is None else members[rows.devices]
                    owners.append(positions.repeat(rows.starts[1:] - rows.starts[:-1]))
                    pieces.append(RowSet(rows.times, [*rows.columns[:width]]))
        if len(pieces) <= 1:
            return _output(owners[-1], pieces[0] if pieces else None, program)
        merged, merged_owners = merge_rows(pieces, range(len(pieces)), np.concatenate(owners))
        return _output(merged_owners, merged, program)


def _in_time_order(routes: Iterable[tuple[object, _Shards]]) -> _Shards:
    return sorted([each for _, shards in routes for each in shards], key=lambda shard: key_partition(shard[0]))


def _output(owners: Int64Array | None, rows: RowSet | None, program: Program) -> ProgramRows:
    if rows is None:
        rows = RowSet(np.zeros(0, np.int64), [None] * len(program.series))
    count = len(rows.times)
    columns = [output_column(kind, cells, count) for (_, kind), cells in zip(program.series, rows.columns, strict=True)]
    if sum([column.values.nbytes for column in columns]) > BYTES_MAX:
        raise Abandoned
    return ProgramRows(owners, rows.times, columns)


def _fewest_rows(rows: ProgramRows, devices: int) -> int:
    """Return the lowest number of rows that any device has."""
    return len(rows.times) if rows.owners is None else min(np.bincount(rows.owners, minlength=devices), default=0)
