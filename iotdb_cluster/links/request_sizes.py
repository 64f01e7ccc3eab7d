"""Adapts the size of a link's requests to the speed of its line, and to how long its connections last."""

from __future__ import annotations

from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.runtime.channels import REQUEST_BYTES_MAX

DURATION_MS_MIN = 1_000  # the target for one request, during which new rows wait
DURATION_MS_MAX = 5_000
DURATION_ROUND_TRIPS = 5  # a shorter request would leave the line idle for much of the time
TARGET_BYTES_MIN = 8 * KIB  # also the first target
LIMIT_BYTES_MIN = KIB
LIMIT_BYTES_MAX = REQUEST_BYTES_MAX - MIB
GROWTH = 4  # of the target, per request


class RequestSizes:
    """What a link has learned about its line, over all of its connections. `max_rate` is in bytes per second."""

    def __init__(self, max_rate: int | None) -> None:
        self._max_rate = max_rate
        self._round_trip_ms = 0.0  # the duration of the fastest request on this connection
        self._target_bytes: float = TARGET_BYTES_MIN  # what the line carries in `duration_ms`
        self._proxy_limit_bytes = LIMIT_BYTES_MAX  # half of the smallest request that was refused for its size
        self._connection_limit_bytes = LIMIT_BYTES_MAX  # what is likely to arrive before a connection is cut
        self._largest_answered_bytes = 0
        self._carried_bytes = 0  # the total of the answered requests on this connection

    @property
    def duration_ms(self) -> float:
        """The time that a large request should take."""
        return min(max(DURATION_ROUND_TRIPS * self._round_trip_ms, DURATION_MS_MIN), DURATION_MS_MAX)

    @property
    def limit_bytes(self) -> int:
        """The size above which a request is likely to fail."""
        return max(LIMIT_BYTES_MIN, min(self._proxy_limit_bytes, self._connection_limit_bytes))

    @property
    def preferred_bytes(self) -> int:
        """The size above which a request would delay new rows for too long, or is likely to fail."""
        target_bytes = self._target_bytes
        if self._max_rate is not None:
            target_bytes = min(target_bytes, max(TARGET_BYTES_MIN, self._max_rate * self.duration_ms / 1000))
        return min(int(2 * target_bytes), self.limit_bytes)

    def record_connection(self, elapsed_ms: float) -> None:
        """Record that the center has accepted a connection."""
        self._round_trip_ms = elapsed_ms
        self._carried_bytes = 0

    def record_response(self, size: int, elapsed_ms: float) -> None:
        """Record that a request of this size was answered."""
        self._round_trip_ms = min(self._round_trip_ms, elapsed_ms)
        self._carried_bytes += size
        self._largest_answered_bytes = max(self._largest_answered_bytes, size)
        self._connection_limit_bytes = max(self._connection_limit_bytes, self._carried_bytes // 2)
        if size * GROWTH > min(self._target_bytes, self.limit_bytes):  # a small request says little about the speed
            measured = size * min(GROWTH, self.duration_ms / max(1.0, elapsed_ms))
            is_slow = elapsed_ms > self.duration_ms
            self._target_bytes = max(measured, TARGET_BYTES_MIN if is_slow else self._target_bytes)

    def record_cut(self, size: int) -> None:
        """Record that a request got no response, and lower the limit if its size may have been the cause."""
        began_too_late = self._carried_bytes > 0 and size <= max(self._largest_answered_bytes, TARGET_BYTES_MIN)
        if size > LIMIT_BYTES_MIN and not began_too_late:
            self._connection_limit_bytes = max(min(size // 2, self.preferred_bytes), self._carried_bytes // 2)
            self._largest_answered_bytes = min(self._largest_answered_bytes, self._connection_limit_bytes)

    def record_refusal(self, size: int) -> None:
        """Record that a proxy has refused a request for its size."""
        self._proxy_limit_bytes = min(self._proxy_limit_bytes, size // 2)
