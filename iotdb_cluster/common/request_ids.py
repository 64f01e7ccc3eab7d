"""Request ids, and the deduplication window with which a group applies each request at most once.

A late retry must not overwrite a newer acknowledged write. So every proposal carries a `RequestId`, and every group
records which ids of each node it has applied. A node numbers its requests consecutively, and includes in each the
lowest number that is still pending (`low`). Lower numbers are never retried, so they need not be recorded.
"""

from __future__ import annotations

from enum import Enum
from typing import Any, NamedTuple

from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, check
from iotdb_cluster.common.limits import REQUESTS_AHEAD_MAX

_CHUNK_BITS = 1_024
_CHUNK_ALL = (1 << _CHUNK_BITS) - 1


class RequestId(NamedTuple):
    """The cluster-wide unique id of a proposal.

    `start` is the node's start number. `low`, at most `sequence`, was the node's lowest pending sequence number when
    the id was issued.
    """

    node: int
    start: int
    sequence: int
    low: int


NO_REQUEST = RequestId(0, 0, 0, 0)  # an entry that is harmless when applied twice: always admitted, never recorded


class Admission(Enum):
    """The result of looking up a request id in a group's deduplication window."""

    NEW = "new"
    APPLIED = "applied"  # a duplicate: do nothing, and return the original result
    OLD_START = "old start"  # the node has restarted since: no caller waits for the response
    BELOW_LOW = "below low"  # the node has completed or abandoned this request
    TOO_FAR_AHEAD = "too far ahead"  # more than REQUESTS_AHEAD_MAX beyond its own low


class _NodeWindow:
    """Records which of one node's requests have been applied, so that duplicates can be detected.

    It holds the node's latest start number, and the applied sequence numbers from the lowest pending one, `low`, on.
    """

    __slots__ = ("chunks", "low", "start")

    def __init__(self, start: int, low: int) -> None:
        self.start = start
        self.low = low
        self.chunks: dict[int, int] = {}  # sequence // 1024 -> bitmap of 1024; nothing below low's chunk

    def has(self, sequence: int) -> bool:
        chunk, bit = divmod(sequence, _CHUNK_BITS)
        return bool(self.chunks.get(chunk, 0) >> bit & 1)

    def add(self, sequence: int) -> None:
        chunk, bit = divmod(sequence, _CHUNK_BITS)
        self.chunks[chunk] = self.chunks.get(chunk, 0) | 1 << bit

    def raise_low(self, low: int) -> None:
        if low <= self.low:
            return
        first = low // _CHUNK_BITS
        if first != self.low // _CHUNK_BITS:
            self.chunks = {chunk: bits for chunk, bits in self.chunks.items() if chunk >= first}
        self.low = low

    def canonical(self) -> list[tuple[int, int]]:
        """Return the bitmap of applied sequences from `low` on, as sorted (chunk, bits) pairs."""
        first, bit = divmod(self.low, _CHUNK_BITS)
        chunks = []
        for chunk, bits in sorted(self.chunks.items()):
            above = bits & (_CHUNK_ALL << bit & _CHUNK_ALL) if chunk == first else bits
            if chunk >= first and above:
                chunks.append((chunk, above))
        return chunks


class RequestWindow:
    """The request ids that a group has applied. It is replicated state: equal on all replicas at a log index.

    It uses at most `REQUESTS_AHEAD_MAX` bits per node.
    """

    __slots__ = ("_nodes",)

    def __init__(self) -> None:
        self._nodes: dict[int, _NodeWindow] = {}

    def admit(self, request: RequestId) -> Admission:
        """Return whether a request is new, a duplicate or out of range, without recording it."""
        if request.node == 0:
            return Admission.NEW
        if not request.low <= request.sequence < request.low + REQUESTS_AHEAD_MAX:
            return Admission.TOO_FAR_AHEAD
        node_window = self._nodes.get(request.node)
        if node_window is None or request.start > node_window.start:
            return Admission.NEW
        if request.start < node_window.start:
            return Admission.OLD_START
        if request.sequence < node_window.low:
            return Admission.BELOW_LOW
        return Admission.APPLIED if node_window.has(request.sequence) else Admission.NEW

    def record(self, request: RequestId) -> None:
        """Mark a request as applied, so that it is not admitted again. `admit` must have returned NEW for it."""
        if request.node == 0:
            return
        node_window = self._nodes.get(request.node)
        if node_window is None or request.start > node_window.start:
            node_window = self._nodes[request.node] = _NodeWindow(request.start, request.low)
        check(request.start == node_window.start, "a request of start %s is older than %s", request, node_window.start)
        node_window.raise_low(request.low)
        node_window.add(request.sequence)

    def low_of(self, node: int) -> tuple[int, int]:
        """Return a node's latest start number and lowest pending sequence, or (0, 0) if it never proposed."""
        node_window = self._nodes.get(node)
        return (0, 0) if node_window is None else (node_window.start, node_window.low)

    def merge(self, other: RequestWindow) -> None:
        """Add the request ids that another group has applied, when a slot moves here from that group.

        For each node, the latest start wins. For equal starts, the result has the higher `low` and the union of the
        sequences above it.
        """
        for node, incoming in sorted(other._nodes.items()):
            local = self._nodes.get(node)
            if local is None or incoming.start > local.start:
                local = self._nodes[node] = _NodeWindow(incoming.start, incoming.low)
            elif incoming.start < local.start:
                continue
            local.raise_low(incoming.low)
            first = local.low // _CHUNK_BITS
            for chunk, bits in incoming.chunks.items():
                if chunk >= first:
                    local.chunks[chunk] = local.chunks.get(chunk, 0) | bits

    def dump(self) -> list[Any]:
        """Return the window as a JSON-serializable value. Equal windows give equal values."""
        return [
            [
                node,
                node_window.start,
                node_window.low,
                [[chunk, f"{bits:x}"] for chunk, bits in node_window.canonical()],
            ]
            for node, node_window in sorted(self._nodes.items())
        ]

    @classmethod
    def load(cls, dumped: list[Any]) -> RequestWindow:
        window = cls()
        for node, start, low, chunks in dumped:
            node_window = window._nodes[node] = _NodeWindow(start, low)
            node_window.chunks = {chunk: int(bits, 16) for chunk, bits in chunks}
        return window


def admission_error(request: RequestId, admission: Admission) -> CallerError:
    """Return the error for a request that is neither new nor a duplicate, such as one that its node abandoned."""
    return OutcomeUnknown(
        f"request {request.sequence} of start {request.start} of node {request.node} is refused: {admission.value}"
    )
