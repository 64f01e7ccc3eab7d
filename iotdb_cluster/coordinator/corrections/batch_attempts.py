"""Remembers the batches with corrections that this process has executed, for the nodes that receive their resends."""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass, field

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import TRACE_BATCHES, Deadline, TraceBatches, TracedBatch
from iotdb_cluster.common.limits import RECEIPT_LIFETIME_MS
from iotdb_cluster.coordinator.corrections.issued_receipts import POLL_MS, SETTLE_MS_MAX, IssuedReceipt
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.data.receipt_entries import BatchProgress
from iotdb_cluster.rpc.deliveries import Delivery

ENDED_BATCHES_MAX = 1_000


@dataclass(eq=False, slots=True)
class BatchAttempt:
    """One call with a batch. It begins an execution, or continues one whose response was lost."""

    progress: BatchProgress
    response: IssuedReceipt
    has_begun: bool = False  # the search for a lost execution has ended
    has_corrected: bool = False  # the execution has a receipt; any other batch may simply run again
    is_overtaken: bool = False  # a resend has executed the current statement, so this attempt must stop
    unrelated: set[int] = field(default_factory=set)  # the equal executions that had ended when this one began
    receipts: dict[DatabaseRef, list[int]] = field(default_factory=dict)  # its tokens, by table
    ended_ms: float | None = None  # by the monotonic clock


class BatchAttempts:
    """The running and the recent attempts of this process. `running` is keyed by their responses."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self.running: dict[Delivery, BatchAttempt] = {}
        self._ended: deque[BatchAttempt] = deque(maxlen=ENDED_BATCHES_MAX)
        node.calls.serve(TRACE_BATCHES, self._trace)

    def end(self, attempt: BatchAttempt) -> None:
        del self.running[attempt.response.delivery]
        attempt.ended_ms = self._node.world.clock.monotonic_ms()
        attempt.unrelated = set()
        attempt.receipts = {}
        if attempt.has_corrected:
            self._ended.append(attempt)

    async def _trace(self, request: TraceBatches, _: Deadline) -> list[TracedBatch]:
        now_ms = self._node.world.clock.monotonic_ms()
        while self._ended and now_ms - (self._ended[0].ended_ms or 0) > RECEIPT_LIFETIME_MS:
            self._ended.popleft()
        attempts = [item for item in (*self._ended, *self.running.values()) if item.progress.key == request.key]
        patience = self._node.deadline(SETTLE_MS_MAX)
        while any(item.has_begun and item.response.is_unsettled for item in attempts):
            if patience.passed:
                break
            await asyncio.sleep(POLL_MS / 1000)
        return [
            TracedBatch(item.progress, item.response.fate(now_ms - request.age_ms), is_running=item.ended_ms is None)
            for item in attempts
            if item.has_corrected or item.ended_ms is None
        ]
