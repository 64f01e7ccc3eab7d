"""Ids of this node's requests: (node, start number, sequence, low), with one sequence per node."""

from __future__ import annotations

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import REQUESTS_AHEAD_MAX
from iotdb_cluster.common.request_ids import RequestId


class RequestIds:
    """Hands out sequence numbers and tracks the lowest one that is still open."""

    def __init__(self, node: int, start: int) -> None:
        self._node = node
        self.start = start
        self._next = 1
        self._low = 1
        self._finished: set[int] = set()

    def take(self) -> RequestId:
        """A new id; 413 if the oldest open request is `REQUESTS_AHEAD_MAX` behind: groups remember no more ids."""
        if self._next - self._low >= REQUESTS_AHEAD_MAX:
            raise CallerError(
                Status.WRITE_PROCESS_REJECT,
                f"a request of this node is still pending after {REQUESTS_AHEAD_MAX} newer ones, try again",
            )
        sequence = self._next
        self._next += 1
        return RequestId(self._node, self.start, sequence, self._low)

    def finish(self, request: RequestId) -> None:
        """The request was answered or abandoned: it will not be retried."""
        if request.sequence == self._low:
            self._low += 1
            while self._low in self._finished:
                self._finished.remove(self._low)
                self._low += 1
        elif request.sequence > self._low:
            self._finished.add(request.sequence)

    @property
    def open(self) -> int:
        """How many requests are not finished."""
        return self._next - self._low - len(self._finished)
