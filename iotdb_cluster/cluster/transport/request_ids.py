"""Ids of this node's requests: (node, start number, sequence, low), with one sequence per node."""

from __future__ import annotations

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import REQUESTS_AHEAD_MAX
from iotdb_cluster.common.request_ids import RequestId


class RequestIds:
    """An allocator of request ids that tracks the lowest sequence number still in use."""

    def __init__(self, node: int, start: int) -> None:
        self._node = node
        self.start = start
        self._next = 1
        self._low = 1
        self._finished: set[int] = set()

    def take(self) -> RequestId:
        """Allocate a request id.

        Raises CallerError 413 if the oldest open request is `REQUESTS_AHEAD_MAX` behind, as groups track no more ids.
        """
        if self._next - self._low >= REQUESTS_AHEAD_MAX:
            raise CallerError(
                Status.WRITE_PROCESS_REJECT,
                f"a request of this node is still pending after {REQUESTS_AHEAD_MAX} newer ones, try again",
            )
        sequence = self._next
        self._next += 1
        return RequestId(self._node, self.start, sequence, self._low)

    def finish(self, request: RequestId) -> None:
        """Release the id of a completed or abandoned request, which will not be retried."""
        if request.sequence == self._low:
            self._low += 1
            while self._low in self._finished:
                self._finished.remove(self._low)
                self._low += 1
        elif request.sequence > self._low:
            self._finished.add(request.sequence)

    @property
    def open(self) -> int:
        """The number of unfinished requests."""
        return self._next - self._low - len(self._finished)
