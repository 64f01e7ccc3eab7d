"""A node with a real meta state, but with dictionaries in place of Raft, storage and trackers."""

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np

from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.coordinator.links.services import LinkServices
from iotdb_cluster.data.link_buffers import BufferedRows
from iotdb_cluster.data.link_tracking import NO_CHANGES, UNKNOWN_HISTORY, GroupClaim, TableChanges, TrackedTable
from iotdb_cluster.links.checksums import device_hashes
from iotdb_cluster.links.differences import Differences
from iotdb_cluster.links.rows import LinkRows, TableMapping, as_field, collect_rows
from iotdb_cluster.links.slices import Extent, Slice
from iotdb_cluster.meta import MetaState, commands
from iotdb_cluster.meta.levels import LEVEL
from iotdb_cluster.runtime.world import World
from tests.support.meta_model import address, apply, bootstrap
from tests.support.stub_nodes import INLINE_WORKERS, BareNode, run_inline

Cells = dict[tuple[str, int], dict[str, Any]]  # the values of each row, by its only tag `meter` and its time


def covers(ranges: Sequence[tuple[int, int]], time: int) -> bool:
    return any(low <= time <= high for low, high in ranges)


def link_rows(mapping: TableMapping, cells: Cells) -> LinkRows:
    if not cells:
        return LinkRows()
    meters, devices = np.unique([meter for meter, _ in cells], return_inverse=True)
    names = mapping.devices_of({"meter": Column.of(DataType.TEXT, meters.tolist())}, len(meters))
    fields = {
        name: as_field(Column.of(mapping.type_of(name).stored_type, [row.get(name) for row in cells.values()]))
        for name in mapping.columns
        if any(name in row for row in cells.values())
    }
    return collect_rows(list(names), devices, np.array([time for _, time in cells]), fields, np.arange(len(cells)))


def cells_of(rows: LinkRows) -> Cells:
    meters = [name.rpartition(".v")[2] for name in np.repeat(rows.names, rows.counts)]
    columns = {name: column.tolist() for name, column in rows.fields.items()}
    return {
        key: {name: values[row] for name, values in columns.items() if values[row] is not None}
        for row, key in enumerate(zip(meters, rows.times.tolist(), strict=True))
    }


class MemoryStore:
    """A `TableRowStore`. It calls `on_read` and `on_write` with the name of each table, and then takes `delay_ms`."""

    def __init__(self) -> None:
        self.cells = defaultdict[tuple[int, bool], Cells](dict)  # by table id and whether they are attributes
        self.on_read = self.on_write = lambda _: None
        self.delay_ms = 1

    def _rows(self, mapping: TableMapping, piece: Slice) -> Cells:
        stored = self.cells[mapping.table.id, piece.of_attributes].items()
        cells = {(meter, time * mapping.time_factor): row for (meter, time), row in stored}
        hashes = [0] * len(cells)
        if cells and piece.parts > 1:
            hashes = device_hashes({"meter": Column.of(DataType.TEXT, [key[0] for key in cells])}, len(cells)).tolist()
        own = (key for key, number in zip(cells, hashes, strict=True) if number % piece.parts == piece.part)
        return {key: cells[key] for key in own if covers(piece.times, key[1])}

    async def read(self, mapping: TableMapping, piece: Slice, bytes_max: int) -> LinkRows | Extent:
        rows = replace(link_rows(mapping, self._rows(mapping, piece)), of_attributes=piece.of_attributes)
        self.on_read(mapping.table.name)
        await asyncio.sleep(self.delay_ms / 1000)
        if rows.nbytes > bytes_max:
            return Extent(2, len(rows), rows.device_count, int(rows.times.min()), int(rows.times.max()), 1.0)
        return rows

    async def first_row_time(self, mapping: TableMapping, low: int, high: int) -> int | None:
        return min((time for _, time in self._rows(mapping, Slice(low, high))), default=None)

    async def last_row_time(self, mapping: TableMapping, low: int) -> int | None:
        return max((time for _, time in self._rows(mapping, Slice(low, INT64_MAX))), default=None)

    async def has_rows(self, mapping: TableMapping) -> bool:
        return bool(self.cells[mapping.table.id, False])

    async def former_site_tag(self, *_: object) -> None: ...

    async def settle(self, _: TableMapping) -> None:
        await asyncio.sleep(self.delay_ms / 1000)

    def put(self, table_id: int, cells: Cells, of_attributes: bool = False) -> None:
        for key, row in cells.items():
            self.cells[table_id, of_attributes].setdefault(key, {}).update(row)
            self.cells[table_id, True].setdefault((key[0], 0), {})

    async def append(self, batches: Sequence[tuple[TableMapping, LinkRows]]) -> None:
        for mapping, _ in batches:
            self.on_write(mapping.table.name)
        await asyncio.sleep(self.delay_ms / 1000)
        for mapping, rows in batches:
            self.put(mapping.table.id, cells_of(rows), rows.of_attributes)

    async def write(self, mapping: TableMapping, differences: Differences) -> None:
        await self.append([(mapping, differences.written)])

    async def remove(self, mapping: TableMapping, differences: Differences) -> None:
        stored = self.cells[mapping.table.id, differences.cleared.of_attributes]
        for key in cells_of(differences.removed):
            del stored[key]
        for key, cleared in cells_of(differences.cleared).items():
            stored[key] = {name: value for name, value in stored[key].items() if name not in cleared}


class MemoryGroup:
    """The trackers and the buffer of one link. `log` has None for a claim, and otherwise a database with a block."""

    def __init__(self) -> None:
        self.tracked: dict[int, TrackedTable] = {}
        self.pending = defaultdict[int, TableChanges](TableChanges)
        self.claimed: dict[int, TableChanges] = {}
        self.log: list[tuple | None] = []
        self.last_claim = 0
        self.buffered_from = 0
        self.is_receiving = False
        self.is_filling = asyncio.Event()
        self.on_release = lambda: None


class MemoryTrackers:
    """The `LinkTrackers` of a node whose first group has all rows. One read returns at most three entries."""

    def __init__(self, node: MemoryNode, _: int) -> None:
        self._id = node.state.groups[0].id
        self._group = node.group
        self._last_claim = None

    async def read(self, tables: Sequence[TrackedTable]) -> dict:
        group = self._group
        is_current = all(group.tracked.get(item.table) == item for item in tables)
        status = SimpleNamespace(pending=dict(group.pending), is_current=is_current, is_receiving=group.is_receiving)
        return {self._id: status}

    async def claim(self, tables: Sequence[TrackedTable]) -> dict[int, GroupClaim]:
        group = self._group
        for item in tables:
            if item.table not in group.tracked or group.tracked[item.table].version != item.version:
                group.pending[item.table] |= UNKNOWN_HISTORY
        group.tracked = {item.table: item for item in tables}
        new = {key: group.pending.pop(key) for key in group.tracked if key in group.pending}
        group.claimed |= {key: group.claimed.get(key, NO_CHANGES) | item for key, item in new.items()}
        group.log.append(None)
        is_continuous = self._last_claim == group.last_claim
        index = self._last_claim = group.last_claim = len(group.log)
        return {self._id: GroupClaim(index, index, dict(group.claimed), new, (), is_continuous=is_continuous)}

    async def release(self, claims: dict[int, GroupClaim], kept: dict[int, TableChanges]) -> None:
        group = self._group
        if claims[self._id].id == group.last_claim:
            group.claimed = {
                key: item & kept[key] | TableChanges(selections=kept[key].selections)
                for key, item in group.claimed.items()
                if key in kept
            }
            group.on_release()

    async def buffered(self, group_id: int, after: int | None, _: float) -> BufferedRows:
        await asyncio.sleep(0)
        group = self._group
        group.is_filling.clear()
        if group_id != self._id or after is None or after < group.buffered_from:
            return BufferedRows(len(group.log), True, {}, False)
        end = min(after + 3, len(group.log))
        blocks = defaultdict(list)
        for database, block in filter(None, group.log[after:end]):
            blocks[database].append(block)
        return BufferedRows(end, False, blocks, end < len(group.log))

    async def wait_for_rows(self, *_: object) -> None:
        await self._group.is_filling.wait()


class MemoryNode(BareNode):
    """A node that is also its own meta replica and peer. It learns `unapplied` commands only at a barrier."""

    partition_interval = 100

    def __init__(self, world: World, precision: str) -> None:
        super().__init__(replace(world, workers=INLINE_WORKERS), timestamp_precision=precision)
        self.clock = world.clock
        self.meta = self
        self.leads = self.is_single = True
        self.registered = [1]
        self.requests = SimpleNamespace(start=1)
        self.store = MemoryStore()
        self.group = MemoryGroup()
        self.unapplied: list[commands.Command] = []
        self.state = MetaState()
        self.state.apply(1, bootstrap(level=LEVEL, replication=3)).unwrap()
        self.apply = partial(apply, self.state)
        for node in (1, 2, 3):
            self.apply(commands.RegisterNode(node, 70 + node, 1, address(node), LEVEL))
        self.scheduler = SimpleNamespace(sources=[], may_read=True, require_leadership=self.start_jobs)
        refreshing = SimpleNamespace(
            node=self, scheduler=self.scheduler, queries=SimpleNamespace(load=partial(run_inline, lambda: None))
        )
        self.services = LinkServices(refreshing, None, None, None, None)
        self.jobs: dict[object, asyncio.Task] = {}

    async def start_jobs(self, _: Deadline | None = None) -> None:
        for key, _, run, *_ in (job for source in self.scheduler.sources for job in source()):
            if key not in self.jobs or self.jobs[key].cancelled():
                self.jobs[key] = asyncio.create_task(run())

    async def barrier(self, _: Deadline) -> None:
        while self.unapplied:
            self.apply(self.unapplied.pop(0))

    async def settle(self, _: Deadline) -> None: ...

    async def propose(self, command: commands.Command, deadline: Deadline) -> Any:
        await self.barrier(deadline)
        return self.apply(command)

    async def send_to_leader(self, _: int, method: Any, request: object, deadline: Deadline) -> Any:
        return await self.handlers[method.name](request, deadline)
