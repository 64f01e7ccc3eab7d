"""Keeps a persistent session's QoS 2 messages in the cluster from PUBREC until PUBCOMP."""

from __future__ import annotations

from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.rpc.mqtt_clients import RECEIPT_BYTES
from iotdb_cluster.server.mqtt.cluster_records import ClusterRecords
from iotdb_cluster.server.mqtt.packets import Publish, Reason
from iotdb_cluster.server.mqtt.sessions import message_digest

REFUSALS_MAX = 100  # receipts of refused messages per session


def _digest(message: Publish) -> bytes:
    return message_digest(message)[: RECEIPT_BYTES - 1]


class SavedReceipts:
    """One connection's view of its session's receipts. Each has a digest of a message, and its reason code.

    A client that uses no QoS 2 never loads or saves them. If the protocol `has_refusals`, no PUBREL follows those,
    although a part of the message may be stored. The latest of them therefore stay until their ids are used again.
    """

    def __init__(
        self, records: ClusterRecords, session: Session, client_id: str, *, is_resumed: bool, has_refusals: bool
    ) -> None:
        self._records = records
        self._session = session
        self._client_id = client_id
        self._is_loaded = not is_resumed
        self._receipts: dict[int, bytes] = {}
        self._changes: dict[int, bytes] = {}
        self._has_refusals = has_refusals
        self._refused: dict[int, None] = {}  # packet ids, oldest first

    def __bool__(self) -> bool:
        return bool(self._receipts)

    @property
    def has_changes(self) -> bool:
        return bool(self._changes)

    async def load(self) -> None:
        """Read what earlier connections have saved. Call this before the other methods. Raises CallerError."""
        if not self._is_loaded:
            self._receipts = await self._records.load_receipts(self._session, self._client_id)
            self._is_loaded = True
            if self._has_refusals:
                self._refused = {key: None for key, receipt in self._receipts.items() if receipt[-1] != Reason.SUCCESS}

    def outcome_of(self, message: Publish) -> Reason | None:
        """Return the outcome of the earlier copy of a message, or None if the message is new."""
        # A restore can bring back the receipt of a released message, so only a marked copy counts.
        receipt = self._receipts.get(message.packet_id) if message.is_resent else None
        return Reason(receipt[-1]) if receipt and receipt[:-1] == _digest(message) else None

    def add(self, message: Publish, reason: Reason) -> None:
        if self._records.has_own_times(message):
            self.release(message.packet_id)
            return
        if self._receipts.get(message.packet_id) != (receipt := _digest(message) + bytes([reason])):
            self._receipts[message.packet_id] = self._changes[message.packet_id] = receipt
        self._refused.pop(message.packet_id, None)
        if self._has_refusals and reason is not Reason.SUCCESS:
            self._refused[message.packet_id] = None
            if len(self._refused) > REFUSALS_MAX:
                self.release(next(iter(self._refused)))

    def release(self, packet_id: int) -> None:
        self._refused.pop(packet_id, None)
        if self._receipts.pop(packet_id, None) is not None:
            self._changes[packet_id] = b""

    async def save(self) -> None:
        """Make the changes durable. Raises CallerError, and then they remain to be saved."""
        await self._records.save_receipts(self._session, self._client_id, self._changes)
        self._changes = {}
