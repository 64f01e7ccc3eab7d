"""Tracks whether the response to a call has reached its client, so that a resent statement can be recognized."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto


class DeliveryState(Enum):
    """What a node knows about one response."""

    UNSENT = auto()  # the client is connected and waits
    SENT = auto()  # written to a connection that is still open
    RECEIVED = auto()
    ABANDONED = auto()  # the client disconnected after the response was sent, but made no further call
    LOST = auto()  # the connection has failed, or ended before the response was sent


class Delivery:
    """The progress of one response. The port reports it, on the node's event loop.

    `is_in_transit` returns whether the client's machine has yet to acknowledge some data of the connection.
    """

    __slots__ = ("_on_sent", "closed_ms", "is_idle", "is_in_transit", "state")

    def __init__(self, is_in_transit: Callable[[], bool] = bool) -> None:
        self.state = DeliveryState.UNSENT
        self.is_in_transit = is_in_transit
        self.is_idle = False  # the connection has outlasted the response, so a later reset does not show its loss
        self.closed_ms = 0.0  # by the monotonic clock; set once the response is ABANDONED
        self._on_sent: list[Callable[[], None]] = []

    def when_sent(self, callback: Callable[[], None]) -> None:
        """Call `callback` when the response has been written to an open connection, if it ever is."""
        self._on_sent.append(callback)

    def mark_sent(self) -> None:
        if self.state is DeliveryState.UNSENT:
            self.state = DeliveryState.SENT
            for callback in self._on_sent:
                callback()
            self._on_sent.clear()

    def mark_received(self) -> None:
        """Record that the client has the response. This has no effect unless it was sent."""
        if self.state is DeliveryState.SENT:
            self.state = DeliveryState.RECEIVED
            self.is_in_transit = bool  # releases the connection

    def mark_closed(self, now_ms: float) -> None:
        """Record that the connection was closed in an orderly way, or has failed while it was idle."""
        if self.state is DeliveryState.SENT:
            self.state = DeliveryState.ABANDONED
            self.closed_ms = now_ms
        self.mark_broken()

    def mark_broken(self) -> None:
        """Record that the connection has failed. A client that closes it with unread data also causes that."""
        if self.state in (DeliveryState.UNSENT, DeliveryState.SENT):
            self.state = DeliveryState.LOST
        self.is_in_transit = bool
        self._on_sent.clear()
