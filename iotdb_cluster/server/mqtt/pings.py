"""Answers PINGREQ ahead of its turn. A client that gets no PINGRESP drops its connection, and its unsent messages."""

from __future__ import annotations

from iotdb_cluster.server.mqtt.packets import PacketType, peek_packets

BUSY_S_MIN = 0.25  # a shorter backlog is not searched
PACKETS_PER_SEARCH = 4_000  # far more than are stored between two searches


class EarlyPings:
    """The PINGREQ packets of one connection that wait behind its messages. Reset `busy_since_s` when it is idle."""

    __slots__ = ("_answered", "_answered_s", "_searched", "busy_since_s")

    def __init__(self) -> None:
        self.busy_since_s: float | None = None
        self._searched = 0  # a position in the connection's byte stream
        self._answered = 0  # packets that are still in the buffer
        self._answered_s = 0.0

    def take_due(self, buffer: bytearray, position: int, now_s: float, blind_s: float) -> int:
        """Return how many PINGRESP to send now. `position` is that of the buffer's first byte in the stream.

        A request cannot be seen while reading is paused, so one response is then due after each `blind_s`.
        """
        if self.busy_since_s is None:
            self.busy_since_s = self._answered_s = now_s
        if now_s - self.busy_since_s < BUSY_S_MIN:
            return 0
        first_bytes, end = peek_packets(buffer, max(0, self._searched - position), PACKETS_PER_SEARCH)
        self._searched = position + end
        requests = first_bytes.count(PacketType.PINGREQ << 4)
        self._answered += requests
        due = requests or int(now_s - self._answered_s >= blind_s)
        if due:
            self._answered_s = now_s
        return due

    def is_answered(self) -> bool:
        """Return whether the request whose turn has come already has its response."""
        if not self._answered:
            return False
        self._answered -= 1
        return True
