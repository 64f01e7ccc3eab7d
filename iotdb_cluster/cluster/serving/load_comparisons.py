"""Compares the rows of a load with the stored ones before any of them is written; see docs/design/bulk-writes.md."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial

from iotdb_cluster.cluster.replicas import NodeContext, barrier_at_leader
from iotdb_cluster.cluster.serving.compared_inserts import GAP_MS, INLINE_ROWS_MAX
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.load_messages import COMPARE_LOAD, CompareLoad, LoadConflicts
from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.errors import SystemFault
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.data.blocks import decode_blocks
from iotdb_cluster.data.splitting import as_tablet
from iotdb_cluster.runtime.offload import INLINE_MESSAGE_BYTES_MAX, fits_inline, run_by_cost
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.storage.shards.snapshot import SnapshotReader
from iotdb_cluster.tables.layout import REMAINDER
from iotdb_cluster.tables.line_protocol.stored_rows import changes_values, compare, may_be_stored

logger = logging.getLogger(__name__)

INLINE_SHARDS_MAX = 20


class LoadComparisons:
    """Serves `COMPARE_LOAD`."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        node.calls.serve(COMPARE_LOAD, self._compare)

    async def _compare(self, request: CompareLoad, deadline: Deadline) -> LoadConflicts:
        node = self._node
        workers = node.world.workers
        tablets = await run_by_cost(
            workers, sum(map(len, request.buffers)) / INLINE_MESSAGE_BYTES_MAX, _decode, request
        )
        await barrier_at_leader(node.driver, request.group, "strong", deadline)
        try:
            with ExitStack() as pins:
                readers = node.machines[request.group].data.readers(
                    request.database_id, request.shards, INT64_MAX, pins
                )
                shards = [
                    (number, readers[key], tablet)
                    for number, ((key, _, _), tablet) in enumerate(zip(request.shards, tablets, strict=True))
                    if key in readers
                ]
                if fits_inline(
                    max(sum(map(len, tablets)) / INLINE_ROWS_MAX, len(shards) / INLINE_SHARDS_MAX)
                ) and not any(
                    may_be_stored(reader, tablet.devices, tablet.times).any() for _, reader, tablet in shards
                ):
                    return LoadConflicts()
                gap = from_ms(GAP_MS, node.settings.timestamp_precision)
                # Writers must not wait behind long queries.
                return await workers.run(partial(_conflicts, shards, request.finds_changes, gap), pool=Pool.SHORT)
        except SystemFault as error:
            # A shard that cannot be read still accepts rows, and the write itself refuses those that collide.
            logger.warning("group %d: the rows of a load could not be compared: %s", request.group, error)
            return LoadConflicts(changes_values=request.finds_changes)


def _decode(request: CompareLoad) -> list[Tablet]:
    (buffer,) = request.buffers
    return list(map(as_tablet, decode_blocks(bytes(buffer), 0, False)))


def _conflicts(shards: Sequence[tuple[int, SnapshotReader, Tablet]], finds_changes: bool, gap: int) -> LoadConflicts:
    has_change = False
    for number, reader, tablet in shards:
        if REMAINDER in tablet.shape.measurements and len(collisions := compare(reader, tablet, gap).collisions):
            return LoadConflicts(collision=(number, int(collisions[0])))
        has_change = has_change or (finds_changes and changes_values(reader, tablet, gap))
    return LoadConflicts(changes_values=has_change)
