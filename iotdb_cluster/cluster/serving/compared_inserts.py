"""Inserts rows with truncated timestamps at their shard's leader, except those that would overwrite another point.

The comparison and the insert are atomic. The leader locks the rows' devices, applies its whole log, compares, and
appends an ordinary insert in the same term before it unlocks. See docs/design/tables.md.

A fill stores values only in empty cells, and a reversion only in cells that still have the result of a statement. Any
write can change those, so these calls also hold back the group's other proposals.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, nullcontext
from functools import partial

import numpy as np

from iotdb_cluster.cluster.multiraft import RaftGroup
from iotdb_cluster.cluster.replicas import NodeContext, barrier_at_leader, leader_replica
from iotdb_cluster.cluster.serving.points import read_error
from iotdb_cluster.cluster.serving.writes import WriteServing, serve_entries
from iotdb_cluster.cluster.transport import GROUP_PREFIX, Deadline, Outcomes, PeerMethod
from iotdb_cluster.cluster.transport.messages import FILL_CELLS, INSERT_COMPARED, INSERT_GUARDED
from iotdb_cluster.cluster.transport.undo_messages import CONFIRM_CELLS, RESTORE_CELLS, RESTORE_TOGETHER, REVERT_CELLS
from iotdb_cluster.common.blocks import Block, span_of, times_of
from iotdb_cluster.common.errors import CallerError, Moved, OutcomeUnknown, StaleSchema, Status, SystemFault
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.data.bodies import EntryKind
from iotdb_cluster.data.correction_entries import REVERSION, decode_change, decode_row_change
from iotdb_cluster.data.entries import (
    HEADER_BYTES,
    EntryHeader,
    decode_header,
    decode_insert,
    encode_insert,
    encode_row_change,
    insert_mark,
)
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.data.splitting import as_tablet, take_rows
from iotdb_cluster.data.undo_watches import LaterWrites
from iotdb_cluster.runtime.offload import INLINE_MESSAGE_BYTES_MAX, fits_inline, run_by_cost
from iotdb_cluster.runtime.turns import TurnBudget
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.storage.shards.snapshot import SnapshotReader
from iotdb_cluster.tables.layout import REMAINDER
from iotdb_cluster.tables.line_protocol.stored_rows import compare, compare_values, is_new, only_empty_cells
from iotdb_cluster.tables.writes.reversions import reverted_cells, without_occupied_cells

type _Method = PeerMethod[memoryview, list[int]]
_INSERTS = INSERT_COMPARED, INSERT_GUARDED
type _Decoded = tuple[EntryHeader, list[Block], frozenset[str]]

GAP_MS = 600_000  # a longer period without rows is worth a separate read
INLINE_ROWS_MAX = 5_000  # more are checked on a worker thread even if all of them are new
LOCKS_MAX = 256  # held or awaited in one shard; coordinators retry further inserts after a pause
NAMES_PER_TURN = 20_000  # device names that a lock compares before other tasks may run


class _DeviceLocks:
    """Exclusive locks on sets of devices, granted in the order of the requests."""

    def __init__(self) -> None:
        self._by_shard: dict[tuple[int, int], dict[asyncio.Event, frozenset[str]]] = {}

    @asynccontextmanager
    async def hold(self, shard: tuple[int, int], devices: frozenset[str]) -> AsyncIterator[None]:
        locks = self._by_shard.setdefault(shard, {})
        if len(locks) >= LOCKS_MAX:
            raise NotReady(f"{LOCKS_MAX} writes of line protocol are waiting for one shard")
        released, earlier, turn = asyncio.Event(), list(locks.items()), TurnBudget(NAMES_PER_TURN)
        locks[released] = devices
        try:
            for event, others in earlier:
                if not event.is_set() and not devices.isdisjoint(others):
                    await event.wait()
                await turn.spend(min(len(devices), len(others)))
            yield
        finally:
            released.set()
            del locks[released]
            if not locks:
                del self._by_shard[shard]


class ComparedInserts:
    """Serves the writes whose effect depends on the stored rows."""

    def __init__(self, node: NodeContext, writes: WriteServing) -> None:
        self._node = node
        self._writes = writes
        self._locks = _DeviceLocks()
        for method in (*_INSERTS, FILL_CELLS, RESTORE_CELLS, CONFIRM_CELLS, REVERT_CELLS):
            node.calls.serve(method, partial(self._insert, method))
        node.calls.serve(RESTORE_TOGETHER, partial(serve_entries, self._restore_together))

    async def _insert(self, method: _Method, body: memoryview, deadline: Deadline) -> list[int]:
        driver, payload = self._node.driver, bytes(body[GROUP_PREFIX.size :])
        cost = len(payload) / INLINE_MESSAGE_BYTES_MAX
        header, blocks, devices = await run_by_cost(self._node.world.workers, cost, _decode, payload, method)
        group = leader_replica(driver, GROUP_PREFIX.unpack_from(body)[0])
        await self._writes.slow_down(group, [payload], deadline)
        others = nullcontext() if method in _INSERTS else self._writes.hold_proposals(group)
        async with self._locks.hold((header.database_id, header.shard_key), devices), others:
            term = group.raw.term
            await self._writes.catch_up(group, deadline)
            if (refusal := await self._writes.check_entry(group, payload, deadline)) is not None:
                raise refusal
            collisions, accepted = await self._compare(group, header, blocks, payload, method)
            if not group.leads or group.raw.term != term:
                raise group.not_leader()
            futures = driver.propose(group, [accepted]) if accepted else []
        if not futures:  # without a commit, only a barrier proves that the compared rows were current
            await barrier_at_leader(driver, group.id, "strong", deadline)
        for _, error in await self._writes.wait_applied(group, futures, deadline):
            if error is not None:
                raise error
        return collisions

    async def _restore_together(self, group_id: int, payloads: Sequence[bytes], deadline: Deadline) -> Outcomes:
        """Serve `RESTORE_CELLS` for many shards with one pause of the group's writers and one commit."""
        node = self._node
        cost = sum(map(len, payloads)) / INLINE_MESSAGE_BYTES_MAX
        decoded = await run_by_cost(
            node.world.workers, cost, lambda: [_decode(item, RESTORE_CELLS) for item in payloads]
        )
        group = leader_replica(node.driver, group_id)
        await self._writes.slow_down(group, payloads, deadline)
        by_shard: dict[tuple[int, int], frozenset[str]] = {}
        for header, _, devices in decoded:
            shard = header.database_id, header.shard_key
            by_shard[shard] = devices.union(by_shard.get(shard, ()))
        async with AsyncExitStack() as locks:
            for shard in sorted(by_shard):  # in the same order in every call, or two could wait for each other
                await locks.enter_async_context(self._locks.hold(shard, by_shard[shard]))
            await locks.enter_async_context(self._writes.hold_proposals(group))
            term = group.raw.term
            await self._writes.catch_up(group, deadline)
            entries = await self._restoring_entries(group, payloads, decoded, deadline)
            if not group.leads or group.raw.term != term:
                raise group.not_leader()
            admitted = [entry for entry in entries if entry and isinstance(entry, bytes)]
            futures = node.driver.propose(group, admitted) if admitted else []
        errors = iter([error for _, error in await self._writes.wait_applied(group, futures, deadline)])
        if b"" in entries:  # without a commit, only a barrier proves that the compared rows were current
            try:
                await barrier_at_leader(node.driver, group.id, "strong", deadline)
            except CallerError as error:
                entries = [error if entry == b"" else entry for entry in entries]
        return [
            (None, entry if isinstance(entry, CallerError) else next(errors) if entry else None) for entry in entries
        ]

    async def _restoring_entries(
        self, group: RaftGroup, payloads: Sequence[bytes], decoded: Sequence[_Decoded], deadline: Deadline
    ) -> list[bytes | CallerError]:
        """Return for each payload the entry that fills its empty cells, b"" if there are none, or its refusal."""
        node = self._node
        comparisons: list[Callable[[], bytes] | CallerError] = []
        try:
            with ExitStack() as pins:
                for payload, (header, (block,), _) in zip(payloads, decoded, strict=True):
                    refusal = await self._writes.check_entry(group, payload, deadline)
                    reader = refusal or self._writes.pin_shard(group, header, pins)
                    if isinstance(reader, CallerError):
                        comparisons.append(reader)
                    else:
                        comparisons.append(partial(_restoring_entry, reader, header, block, payload))
                return await node.world.workers.run(
                    lambda: [item if isinstance(item, CallerError) else item() for item in comparisons], pool=Pool.SHORT
                )
        except SystemFault as error:
            raise read_error(node, group.id, error) from None

    def _later_writes(self, group: RaftGroup, header: EntryHeader, payload: bytes) -> LaterWrites | None:
        """Return the writes since the step that a reversion names, or None if its shard has not watched that step."""
        step = decode_row_change(payload, HEADER_BYTES)[0]
        shard = self._node.machines[group.id].data.watches.by_shard.get((header.database_id, header.shard_key))
        return None if shard is None else shard.writes_after(step.undo, step.number, step.step)

    async def _compare(
        self, group: RaftGroup, header: EntryHeader, blocks: list[Block], payload: bytes, method: _Method
    ) -> tuple[list[int], bytes]:
        """Return the indexes of the colliding rows, and an entry that writes the others, or b"" if there are none."""
        node, gap = self._node, from_ms(GAP_MS, self._node.settings.timestamp_precision)
        block, mark = blocks[0], insert_mark(payload)
        later = self._later_writes(group, header, payload) if method is REVERT_CELLS else None

        def run() -> tuple[list[int], bytes]:
            check = compare_values if method is INSERT_GUARDED else compare
            collisions, marked = check(reader, tablet := as_tablet(block), gap)
            if marked is tablet and not len(collisions):
                return [], payload
            kept = take_rows(marked, np.delete(np.arange(len(block)), collisions))
            return collisions.tolist(), encode_insert(header, [kept], mark) if len(kept) else b""

        def fill() -> tuple[list[int], bytes]:
            superseded, is_needed, rest = only_empty_cells(reader, as_tablet(block), gap)
            kept = take_rows(rest, np.flatnonzero(is_needed))
            return superseded.tolist(), encode_insert(header, [kept], mark) if len(kept) else b""

        def restore() -> tuple[list[int], bytes]:
            return [], _restoring_entry(reader, header, block, payload, keeps_equal=method is CONFIRM_CELLS)

        def revert() -> tuple[list[int], bytes]:
            written, earlier = map(as_tablet, blocks)
            is_rewritten, is_exact = (None, False) if later is None else (later.mask(written), later.is_complete)
            changed, removed = reverted_cells(reader, written, earlier, is_rewritten, is_exact=is_exact)
            if removed is not None:
                return [], encode_row_change(header, REVERSION._replace(deletes_last=True), [*changed, removed])
            return [], encode_row_change(header, REVERSION, changed) if changed else b""

        comparisons = {FILL_CELLS: fill, RESTORE_CELLS: restore, CONFIRM_CELLS: restore, REVERT_CELLS: revert}
        comparisons |= dict.fromkeys(_INSERTS, run)
        low, high = span_of(block)
        # Writers must not wait behind long queries.
        pool = Pool.LONG if method in _INSERTS and high - low > gap else Pool.SHORT
        shard = header.database_id, header.shard_key, header.slot, header.slot_epoch, header.schema_epoch
        try:
            with node.machines[group.id].data.reader(*shard) as reader:
                is_small_insert = method is not REVERT_CELLS and fits_inline(len(block) / INLINE_ROWS_MAX)
                if is_small_insert and is_new(reader, block.devices, times_of(block)):
                    return [], payload
                return await node.world.workers.run(comparisons[method], pool=pool)
        except SystemFault as error:
            raise read_error(node, group.id, error) from None
        except (Moved, StaleSchema) as error:  # validation skips these checks for a request that was applied before
            raise OutcomeUnknown(f"the rows were written, but their shard has changed since: {error.message}") from None


def _restoring_entry(
    reader: SnapshotReader, header: EntryHeader, block: Block, payload: bytes, *, keeps_equal: bool = False
) -> bytes:
    """Return an entry that writes the values of an insert that replace no others, or b"" if there are none."""
    if (rest := without_occupied_cells(reader, tablet := as_tablet(block), keeps_equal=keeps_equal)) is tablet:
        return payload
    return encode_insert(header, [rest], insert_mark(payload)) if len(rest) else b""


def _decode(payload: bytes, method: _Method) -> _Decoded:
    kind, header = decode_header(payload)
    if method is REVERT_CELLS:
        blocks = decode_change(payload, HEADER_BYTES, strict=False)[1] if kind is EntryKind.CHANGE_ROWS else []
        is_valid = len(blocks) == 2 and blocks[0].shape == blocks[1].shape and len(blocks[0]) == len(blocks[1])
    else:
        blocks = decode_insert(payload) if kind in (EntryKind.INSERT, EntryKind.INSERT_MARKED) else []
        is_valid = len(blocks) == 1 and (method is not INSERT_COMPARED or REMAINDER in blocks[0].shape.measurements)
    if not is_valid or not len(blocks[0]):
        raise CallerError(Status.INTERNAL_SERVER_ERROR, f"the blocks of a call to {method} are invalid")
    return header, blocks, frozenset(blocks[0].devices.names)
