"""Limits the combined rate of file copies for repairs and slot moves, more tightly while clients are active."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Pacer
from iotdb_cluster.common.limits import (
    COPY_BUSY_BYTES_PER_S,
    COPY_PIECE_BYTES_BUSY,
    COPY_PIECE_BYTES_MIN,
    COPY_PIECES_QUEUED,
    FOREGROUND_OPERATIONS_PER_S,
    SNAPSHOT_PIECE_BYTES,
)

PIECE_MS = 250.0
PIECE_TIMEOUT_MS = 30_000.0  # timeout of a piece, excluding the time that it is queued
SAMPLE_MS = 100.0  # interval between samples of the operation count
LOAD_WINDOW_MS = 1_000.0  # load is averaged over this window, so that the move's own few operations do not count


class Bandwidth:
    """Paces the files that one node sends, or those it receives. `operations()` counts the reads and writes it serves.

    While it serves more than `FOREGROUND_OPERATIONS_PER_S` of them, copies get at most `COPY_BUSY_BYTES_PER_S`, in
    small pieces, so that a client's operation waits for one piece at most.
    """

    def __init__(self, node: NodeContext, operations: Callable[[], int]) -> None:
        self._node = node
        self._operations = operations
        self._pacer = Pacer(node.world.clock)
        self._samples: deque[tuple[float, int]] = deque([(node.world.clock.monotonic_ms(), operations())])
        self._busy = False

    def sample(self) -> None:
        """Sample the count of client operations. Call this regularly, even while nothing is being copied."""
        now = self._node.world.clock.monotonic_ms()
        if now - self._samples[-1][0] < SAMPLE_MS:
            return
        count = self._operations()
        while len(self._samples) > 1 and now - self._samples[1][0] >= LOAD_WINDOW_MS:
            self._samples.popleft()
        oldest_ms, oldest_count = self._samples[0]
        self._busy = count - oldest_count > FOREGROUND_OPERATIONS_PER_S * max(1.0, (now - oldest_ms) / 1000)
        self._samples.append((now, count))

    @property
    def busy(self) -> bool:
        """Whether clients kept this node busy in the last second."""
        self.sample()
        return self._busy

    @property
    def piece_bytes(self) -> int:
        """The size of the next piece of a file to request: about what can be transferred within `PIECE_MS`."""
        size_max = COPY_PIECE_BYTES_BUSY if self.busy else SNAPSHOT_PIECE_BYTES
        return max(COPY_PIECE_BYTES_MIN, min(size_max, int(self.bytes_per_s * PIECE_MS / 1000)))

    @property
    def piece_timeout_ms(self) -> float:
        """The timeout of one piece, which may queue behind `COPY_PIECES_QUEUED` pieces of other copies."""
        slowest = min(float(self._node.settings.migration_bytes_per_s), COPY_BUSY_BYTES_PER_S)  # the source may be busy
        return PIECE_TIMEOUT_MS + 1000 * COPY_PIECES_QUEUED * self.piece_bytes / slowest

    @property
    def bytes_per_s(self) -> float:
        bound = float(self._node.settings.migration_bytes_per_s)
        return min(bound, COPY_BUSY_BYTES_PER_S) if self.busy else bound

    async def pace(self, size: int) -> None:
        """Wait until this many more bytes may be copied."""
        await self._pacer.wait(size, self.bytes_per_s)
