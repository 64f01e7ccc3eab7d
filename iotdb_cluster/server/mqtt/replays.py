"""Decides for how long the retained messages of a bridge's connection may be replays.

A broker queues all its retained messages for the bridge at each attempt to connect, among the live messages of the
outage. They look exactly like live ones, so the period lasts until the bridge has evidently sent its whole queue.
"""

from __future__ import annotations

IDLE_S = 1.0  # the period ends when the bridge falls this far behind the pace of one that has a queue
MESSAGES_MAX = 200_000  # or after more messages than its queue holds, because a very busy bridge keeps that pace
_IN_FLIGHT = 20  # the messages that Mosquitto sends before it waits for acknowledgements
_JITTER_S = 0.02


class ReplayPeriod:
    """The start of a bridge's connection. Waiting for the bridge uses the period up, and its messages extend it."""

    def __init__(self) -> None:
        self._round_trip_s: float | None = None
        self._left_s = IDLE_S
        self._messages = 0

    @property
    def is_over(self) -> bool:
        return self._left_s <= 0 or self._messages > MESSAGES_MAX

    def add_wait(self, wait_s: float) -> None:
        """Count a wait for the next packet. The first one follows CONNACK, and so measures the round trip."""
        if self._round_trip_s is None:
            self._round_trip_s = wait_s
        self._left_s -= wait_s

    def add_messages(self, count: int) -> None:
        """Count acknowledged messages. A bridge with a queue sends as many more within a round trip."""
        self._messages += count
        window_s = 2 * (self._round_trip_s or 0.0) + _JITTER_S
        self._left_s = min(IDLE_S, self._left_s + window_s * count / _IN_FLIGHT)
