"""Applies a step of a correction at its shards' leader, except to cells that were written since its query.

The leader compares the stored values with those that the query has seen, while other writes go on. It then holds back
the group's proposals, compares only what was written meanwhile, and appends an ordinary CHANGE_ROWS entry.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial

import numpy as np

from iotdb_cluster.cluster.multiraft import RaftGroup
from iotdb_cluster.cluster.replicas import NodeContext, leader_replica
from iotdb_cluster.cluster.serving.points import read_error
from iotdb_cluster.cluster.serving.writes import WriteServing, serve_entries, serve_entry
from iotdb_cluster.cluster.transport import Deadline, Outcomes
from iotdb_cluster.cluster.transport.messages import CHANGE_UNCHANGED, CHANGE_UNCHANGED_TOGETHER
from iotdb_cluster.common.blocks import Block, Tablet
from iotdb_cluster.common.columns import BoolArray
from iotdb_cluster.common.errors import CallerError, Status, SystemFault
from iotdb_cluster.data.bodies import EntryKind
from iotdb_cluster.data.correction_entries import decode_change
from iotdb_cluster.data.entries import HEADER_BYTES, EntryHeader, decode_header, encode_row_change
from iotdb_cluster.data.splitting import as_tablet
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.storage.read.reader import ShardReader
from iotdb_cluster.tables.layout import ROW_MARKER
from iotdb_cluster.tables.writes.changed_cells import changed_cells, changed_since
from iotdb_cluster.tables.writes.reversions import blocks_of_cells


def _without_changed_cells(step: Tablet, seen: Tablet, is_changed: BoolArray) -> list[Block]:
    """Return the blocks of a step without its changed cells, and without the rows whose condition may have changed."""
    if not is_changed.any():
        return [step]
    tested = seen.shape.measurements.index(ROW_MARKER)
    is_selected = ~is_changed[:tested].any(axis=0)
    replaced = dict(zip(seen.shape.measurements[tested:], is_changed[tested:], strict=True))
    is_due = np.array([is_selected & ~replaced.get(name, np.False_) for name in step.shape.measurements])
    marker = step.shape.measurements.index(ROW_MARKER)
    is_due[marker] &= len(step.columns) == 1  # a DELETE has only the marker
    return blocks_of_cells(step, is_due, marker)


class _ComparedStep:
    """The part of a step for one shard, and the `entry` that applies it to the state that `reader` pins.

    The entry is needed even if no row is left, because it makes the shard ignore a delayed attempt. Create it on a
    worker.
    """

    def __init__(self, header: EntryHeader, payload: bytes, reader: ShardReader) -> None:
        self.header = header
        self.reader = reader
        self._change, blocks = decode_change(payload, HEADER_BYTES, strict=False)
        tablets = list(map(as_tablet, blocks))
        self._pieces = [
            (rows, seen, changed_cells(reader, seen)) for rows, seen in zip(tablets[::2], tablets[1::2], strict=True)
        ]
        self.entry = self._encode()

    def follow(self, reader: ShardReader) -> None:
        """Leave out the cells that have changed up to a later state of the shard."""
        for _, seen, is_changed in self._pieces:
            is_changed |= changed_since(self.reader.snapshot, reader, seen)
        self.entry = self._encode()

    def _encode(self) -> bytes:
        blocks = [block for piece in self._pieces for block in _without_changed_cells(*piece)]
        return encode_row_change(self.header, self._change, blocks)


class ConditionalChanges:
    """Serves the steps of corrections that read fields."""

    def __init__(self, node: NodeContext, writes: WriteServing) -> None:
        self._node = node
        self._writes = writes
        node.calls.serve(CHANGE_UNCHANGED, partial(serve_entry, self._change))
        node.calls.serve(CHANGE_UNCHANGED_TOGETHER, partial(serve_entries, self._change))

    async def _change(self, group_id: int, payloads: Sequence[bytes], deadline: Deadline) -> Outcomes:
        """Propose the entries, and return (None, error) for each. If this raises, none was proposed."""
        group = leader_replica(self._node.driver, group_id)
        await self._writes.slow_down(group, payloads, deadline)
        term = group.raw.term
        await self._writes.catch_up(group, deadline)  # a new leader may lack writes that the query has seen
        with ExitStack() as pins:
            try:
                steps = [await self._compare(group, payload, pins, deadline) for payload in payloads]
                async with self._writes.hold_proposals(group):
                    await self._writes.catch_up(group, deadline)
                    entries = [await self._final_entry(group, step, pins) for step in steps]
                    if not group.leads or group.raw.term != term:
                        raise group.not_leader()
                    admitted = [entry for entry in entries if isinstance(entry, bytes)]
                    futures = self._node.driver.propose(group, admitted) if admitted else []
            except SystemFault as error:
                raise read_error(self._node, group.id, error) from None
        outcomes = iter(await self._writes.wait_applied(group, futures, deadline))
        return [(None, next(outcomes)[1] if isinstance(entry, bytes) else entry) for entry in entries]

    async def _compare(
        self, group: RaftGroup, payload: bytes, pins: ExitStack, deadline: Deadline
    ) -> _ComparedStep | CallerError:
        kind, header = decode_header(payload)
        if kind is not EntryKind.CHANGE_ROWS:
            raise CallerError(Status.INTERNAL_SERVER_ERROR, f"an entry of kind {kind.name} is no step of a correction")
        reader = await self._writes.check_entry(group, payload, deadline) or self._writes.pin_shard(group, header, pins)
        if isinstance(reader, CallerError):
            return reader
        return await self._node.world.workers.run(_ComparedStep, header, payload, reader, pool=Pool.LONG)

    async def _final_entry(
        self, group: RaftGroup, step: _ComparedStep | CallerError, pins: ExitStack
    ) -> bytes | CallerError:
        if isinstance(step, CallerError):
            return step
        if isinstance(reader := self._writes.pin_shard(group, step.header, pins), CallerError):
            return reader
        if reader.version != step.reader.version:
            await self._node.world.workers.run(step.follow, reader, pool=Pool.SHORT)
        return step.entry
