"""Tells other nodes whether the results of the statements that this process has coordinated reached their clients."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from dataclasses import dataclass

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import TRACE_RESULTS, Deadline, ResultFate, TraceResults
from iotdb_cluster.rpc.deliveries import Delivery, DeliveryState

ISSUED_MAX = 10_000
RECONNECT_MS_MAX = 3_000  # from the end of a driver's connection to the arrival of the statement that it resends
SETTLE_MS_MAX = 1_000  # the longest wait for a statement to end, and for the client's machine to acknowledge its result
POLL_MS = 2
TRACE_TIMEOUT_MS = SETTLE_MS_MAX + 2_000  # a coordinator that takes longer counts as dead


@dataclass(slots=True)
class IssuedReceipt:
    """A statement or batch of this node. `has_result` is None while it runs, and False after an error."""

    token: int
    delivery: Delivery
    has_result: bool | None = None

    @property
    def is_in_transit(self) -> bool:
        return self.delivery.state is DeliveryState.SENT and self.delivery.is_in_transit()

    @property
    def is_unsettled(self) -> bool:
        """Whether waiting may still show that the connection has failed."""
        return self.has_result is None or self.is_in_transit

    def fate(self, arrival_ms: float) -> ResultFate:
        """Return the fate of the result, as seen by an equal statement that arrived at this monotonic time."""
        state = self.delivery.state
        if self.has_result is False or state is DeliveryState.LOST or self.is_in_transit:
            return ResultFate.LOST
        if state is DeliveryState.ABANDONED:  # a proxy has dropped the response, or a program has not logged out
            is_prompt = arrival_ms - self.delivery.closed_ms <= RECONNECT_MS_MAX
            return ResultFate.LOST if is_prompt else ResultFate.RECEIVED
        return ResultFate.RECEIVED if state is DeliveryState.RECEIVED else ResultFate.PENDING


class IssuedReceipts:
    """The receipts that this process has issued, by token."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._issued: OrderedDict[int, IssuedReceipt] = OrderedDict()
        node.calls.serve(TRACE_RESULTS, self._trace)

    def issue(self, delivery: Delivery) -> IssuedReceipt:
        issued = IssuedReceipt(1 + self._node.world.random.getrandbits(62), delivery)
        self._issued[issued.token] = issued
        if len(self._issued) > ISSUED_MAX:
            self._issued.popitem(last=False)
        return issued

    def shares_response(self, token: int, delivery: Delivery) -> bool:
        """Return whether a receipt is that of an earlier statement in the batch with this response."""
        return token in self._issued and self._issued[token].delivery is delivery

    async def _trace(self, request: TraceResults, _: Deadline) -> list[ResultFate]:
        arrival_ms = self._node.world.clock.monotonic_ms() - request.age_ms
        receipts = list(map(self._issued.get, request.tokens))
        # A connection can break without either end noticing. Only the missing acknowledgement of a response shows it.
        patience = self._node.deadline(SETTLE_MS_MAX)
        while any(item.is_unsettled for item in receipts if item is not None):
            if patience.passed:
                break
            await asyncio.sleep(POLL_MS / 1000)
        return [ResultFate.UNKNOWN if item is None else item.fate(arrival_ms) for item in receipts]
