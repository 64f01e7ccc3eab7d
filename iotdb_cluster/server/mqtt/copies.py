"""Recognizes the QoS 1 messages that a client has sent again on one connection while it waited for PUBACK."""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

from iotdb_cluster.server.mqtt.packets import Publish, Reason
from iotdb_cluster.server.mqtt.sessions import message_digest

ORIGINALS_MAX = 4_096  # further ones are not recorded, because a client repeats its oldest messages first


class _Original(NamedTuple):
    digest: bytes
    reason: Reason
    received_bytes: int  # of the connection, when the message was acknowledged


class AcknowledgedMessages:
    """The QoS 1 messages of a connection whose copies may still be in its buffer.

    A packet that arrives after PUBACK is a new message, whatever its flags (MQTT-4.3.2-2). Positions count the bytes
    that the connection has received.
    """

    __slots__ = ("_originals",)

    def __init__(self) -> None:
        self._originals: OrderedDict[int, _Original] = OrderedDict()

    def __contains__(self, packet_id: int) -> bool:
        return packet_id in self._originals

    def add(self, message: Publish, reason: Reason, received_bytes: int) -> None:
        self._originals.pop(message.packet_id, None)
        if len(self._originals) < ORIGINALS_MAX:
            self._originals[message.packet_id] = _Original(message_digest(message), reason, received_bytes)

    def outcome_of(self, message: Publish, position: int) -> Reason | None:
        """Return the outcome of a resent message's original, or None if it has none. Its body begins at `position`."""
        original = self._originals.get(message.packet_id)
        if original is None or position > original.received_bytes or original.digest != message_digest(message):
            return None
        return original.reason

    def forget_before(self, position: int) -> None:
        """Forget the messages of which no copy can begin at this position or later."""
        while self._originals and next(iter(self._originals.values())).received_bytes <= position:
            self._originals.popitem(last=False)
