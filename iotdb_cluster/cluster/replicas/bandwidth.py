"""Adapts the rate of slot moves, repairs and snapshots to the latency of the cluster's clients.

A transfer also delays the clients of other nodes, so each node gossips how much slower than usual its own clients are.
"""

from __future__ import annotations

from collections.abc import Iterable

from iotdb_cluster.cluster.replicas.context import NodeContext
from iotdb_cluster.cluster.transport import Pacer
from iotdb_cluster.cluster.transport.messages import ClientLoad
from iotdb_cluster.common.limits import (
    COPY_BYTES_PER_S_FIRST,
    COPY_BYTES_PER_S_MIN,
    COPY_PIECE_BYTES_BUSY,
    COPY_PIECE_BYTES_MIN,
    COPY_PIECES_QUEUED,
    COPY_SLOWDOWN_HIGH,
    COPY_SLOWDOWN_LOW,
    COPY_SYNCS_IN_FLIGHT,
    COPY_SYNCS_IN_FLIGHT_BUSY,
    COPY_UNSYNCED_BYTES,
    COPY_UNSYNCED_BYTES_BUSY,
    SNAPSHOT_PIECE_BYTES,
)

PIECE_MS = 32.0
PIECE_TIMEOUT_MS = 30_000.0  # timeout of a piece, excluding the time that it is queued
REQUESTS_MIN = 5  # a window with fewer requests is padded with requests of the usual latency
BUSY_WINDOWS = 10  # the cluster counts as busy for this many windows after a client's request
IDLE_WINDOWS = 60  # after this many windows without a transfer, the adapted rate is out of date
# A long transfer runs at the lowest rate for a few seconds of each period, to measure the usual latency again. Periods
# follow the wall clock, so that all nodes do this together.
CALIBRATION_PERIOD_MS, CALIBRATION_MS = 300_000, 12_000
CALIBRATION_WINDOWS_MIN = 60  # shorter transfers are not interrupted
GAIN = 0.7  # reports are a window old, so correcting the whole error at once would make the rate oscillate
STEP_MAX = 2.0  # the largest factor by which one window raises the rate
USED_SHARE_MIN = 0.4  # the rate rises only if transfers have used this share of it


class Bandwidth:
    """The adaptive rate limit of a node's transfers. It applies separately to sending and to receiving."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self.sending, self.receiving = Pacer(node.world.clock), Pacer(node.world.clock)
        self._rate = float(COPY_BYTES_PER_S_FIRST)
        self._window_began_ms = node.world.clock.monotonic_ms()
        self._windows_without_clients = 0  # a joining node starts to copy before it has heard of the clients
        self._windows_without_transfers = 0
        self._disturbed_windows = 0  # since the rate was reset
        self._calibrating = False

    def adapt(self, others: Iterable[ClientLoad]) -> ClientLoad:
        """End a window of about a second: adjust the rate to the load of all nodes, and return that of this node."""
        now, loads = self._node.world.clock.monotonic_ms(), list(others)
        transferred = max(self.sending.take_count(), self.receiving.take_count())
        achieved = 1000 * transferred / max(1.0, now - self._window_began_ms)
        self._window_began_ms = now
        # Latency at the lowest rate counts as usual. Otherwise a heavier workload would keep the rate there for good.
        disturbs = bool(transferred) and self.bytes_per_s > COPY_BYTES_PER_S_MIN
        disturbed = disturbs or any(load.disturbs for load in loads)
        own = ClientLoad(
            self._node.write_latencies.end_window(disturbed=disturbed),
            self._node.query_latencies.end_window(disturbed=disturbed),
            disturbs,
        )
        loads.append(own)
        writes, queries = [load.writes for load in loads], [load.queries for load in loads]
        has_clients = any(count for count, _ in (*writes, *queries))
        self._windows_without_clients = 0 if has_clients else self._windows_without_clients + 1
        self._windows_without_transfers = 0 if transferred else self._windows_without_transfers + 1
        if not self.busy or self._windows_without_transfers > IDLE_WINDOWS:
            self._rate, self._disturbed_windows = COPY_BYTES_PER_S_FIRST, 0
        elif transferred and not self._calibrating:
            step_max = STEP_MAX if achieved >= USED_SHARE_MIN * self._rate else 1.0
            slowdown = max(_mean_slowdown(writes), _mean_slowdown(queries))
            # The rate is steady between the bounds. A join adds some latency at any rate, which must not stall it.
            step = min(max(slowdown, COPY_SLOWDOWN_LOW), COPY_SLOWDOWN_HIGH) / slowdown
            self._rate = max(COPY_BYTES_PER_S_MIN, self._rate * min(step**GAIN, step_max))
        self._disturbed_windows += disturbed
        is_due = self._node.world.clock.wall_ms() % CALIBRATION_PERIOD_MS < CALIBRATION_MS
        self._calibrating = is_due and self._disturbed_windows >= CALIBRATION_WINDOWS_MIN
        return own

    @property
    def busy(self) -> bool:
        """Whether any node has served clients recently."""
        return self._windows_without_clients < BUSY_WINDOWS

    @property
    def bytes_per_s(self) -> float:
        limit = float(self._node.settings.migration_bytes_per_s)
        return min(limit, COPY_BYTES_PER_S_MIN if self._calibrating else self._rate) if self.busy else limit

    @property
    def piece_bytes(self) -> int:
        """The size of the next piece of a file. Clients may have to wait while a piece is handled."""
        size_max = COPY_PIECE_BYTES_BUSY if self.busy else SNAPSHOT_PIECE_BYTES
        return max(COPY_PIECE_BYTES_MIN, min(size_max, int(self.bytes_per_s * PIECE_MS / 1000)))

    @property
    def unsynced_bytes_max(self) -> int:
        """How much received data may be unsynced. A large sync delays the log on the same disk."""
        return COPY_UNSYNCED_BYTES_BUSY if self.busy else COPY_UNSYNCED_BYTES

    @property
    def syncs_max(self) -> int:
        """How many received files of one transfer may be synced concurrently."""
        return COPY_SYNCS_IN_FLIGHT_BUSY if self.busy else COPY_SYNCS_IN_FLIGHT

    @property
    def piece_timeout_ms(self) -> float:
        """The timeout of one piece, which may queue behind `COPY_PIECES_QUEUED` pieces of other copies."""
        slowest = min(self._node.settings.migration_bytes_per_s, COPY_BYTES_PER_S_MIN)  # the source has its own rate
        return PIECE_TIMEOUT_MS + 1000 * COPY_PIECES_QUEUED * self.piece_bytes / slowest


def _mean_slowdown(windows: list[tuple[int, float]]) -> float:
    """Return the mean of the nodes' (requests, slowdown) pairs, weighted by requests."""
    requests = sum(count for count, _ in windows)
    return 1 + sum(count * (slowdown - 1) for count, slowdown in windows) / max(requests, REQUESTS_MIN)
