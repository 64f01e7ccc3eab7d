"""Runs programs on the event loop: in turns with other work, and after one round of read barriers if they need it."""

from __future__ import annotations

import logging
from collections.abc import Callable, Hashable
from functools import partial

from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.errors import CallerError, SystemFault
from iotdb_cluster.coordinator.buffered_result import BufferedResult
from iotdb_cluster.coordinator.read.program_reads import ProgramReads, RoundNeeded
from iotdb_cluster.coordinator.read.read_indexes import ReadIndexes
from iotdb_cluster.coordinator.read.slow_shapes import SlowShapes
from iotdb_cluster.coordinator.read.statement_reads import ReadServices
from iotdb_cluster.coordinator.read.statement_statistics import RowsRead
from iotdb_cluster.query.budget import MemoryAccount
from iotdb_cluster.query.programs import NotAProgram
from iotdb_cluster.rpc.handler import ResultHeader
from iotdb_cluster.runtime.cancellation import Abandoned

logger = logging.getLogger(__name__)

ROUNDS_MAX = 2  # a second one is needed if the first reveals a shard in another group

type ProgramCall = Callable[[ProgramReads], tuple[ResultHeader, RowBatch]]
"""Binds a statement to the node's present state and runs it."""


class ProgramRunner:
    """Runs the programs of one node's clients."""

    def __init__(self, services: ReadServices) -> None:
        self._node = services.node
        self._catalog = services.catalog
        self._slow = SlowShapes()

    async def run(
        self, call: ProgramCall, shape: Hashable, rows_max: int, indexes: ReadIndexes, rows_read: RowsRead
    ) -> BufferedResult | None:
        """Return a statement's result, or None if it needs the distributed path, which also reports any error.

        A `shape` that has read too much, or returned more than `rows_max` rows, is not tried for a while.
        """

        def whole_result(reads: ProgramReads) -> BufferedResult:
            header, rows = call(reads)
            if len(rows) > rows_max:
                raise Abandoned
            rows_read.local += reads.rows_read
            return BufferedResult(header, rows)

        return await self.attempt(whole_result, shape, indexes)

    async def attempt[T](self, call: Callable[[ProgramReads], T], shape: Hashable, indexes: ReadIndexes) -> T | None:
        """Return what a function computes from this node's replicas, or None if it fails for any reason."""
        node = self._node
        if not node.clock.confirmed.is_set() or self._slow.should_skip(shape):
            return None
        work = partial(self._run_in_account, call, ProgramReads(node, self._catalog, indexes))
        try:
            for _ in range(ROUNDS_MAX + 1):
                try:
                    result = await node.run_inline(work)
                except RoundNeeded as needed:
                    await indexes.wait_until_current(needed.groups)
                else:
                    self._slow.record_success(shape)
                    return result
        except Abandoned:
            self._slow.record_failure(shape)
        except SystemFault as fault:
            logger.warning("a read failed, and is tried again: %s", fault)
        except NotAProgram, CallerError, RecursionError:
            return None
        return None

    def _run_in_account[T](self, call: Callable[[ProgramReads], T], reads: ProgramReads) -> T:
        account = MemoryAccount(self._node.query_budget, self._node.settings)
        try:
            return account.run(call, reads)
        finally:
            account.close()
