"""Saves the QoS 2 messages of persistent sessions until PUBREL, so that any node recognizes a resent one."""

from __future__ import annotations

from collections.abc import Mapping

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.coordinator.mqtt.records import RecordStore, record_key
from iotdb_cluster.meta.mqtt_records import KEY_BYTES, PACKET_ID_BYTES, RecordKind
from iotdb_cluster.runtime.turns import paced

_UNRELEASED = RecordKind.UNRELEASED


class UnreleasedStore:
    """The receipts of each session by packet id. The MQTT port defines their content."""

    def __init__(self, node: NodeContext, store: RecordStore) -> None:
        self._node = node
        self._store = store

    async def load(self, user: str, client_id: str) -> dict[int, bytes]:
        """Return the receipts that any node has saved for a session. Raises CallerError."""
        node = self._node
        if not node.meta.state.features.saved_packet_ids:
            return {}
        await self._store.commit()  # the save of an earlier connection may have failed
        await node.meta.barrier(node.write_deadline())
        records = node.meta.state.mqtt_records.unreleased
        keys = records.keys_of(user, record_key(client_id))
        return {int.from_bytes(key[KEY_BYTES:]): records.get(user, key) async for key in paced(keys)}

    async def save(self, user: str, client_id: str, receipts: Mapping[int, bytes]) -> None:
        """Set receipts, and remove those that are empty. Raises CallerError unless that is durable."""
        if not self._node.meta.state.features.saved_packet_ids:
            return
        session = record_key(client_id)
        async for packet_id, receipt in paced(receipts.items()):
            self._store.put(_UNRELEASED, user, session + packet_id.to_bytes(PACKET_ID_BYTES), receipt)
        await self._store.commit()

    async def clear(self, user: str, client_id: str) -> None:
        """Remove the receipts of a session that starts anew. Raises CallerError. Without any, this does not wait."""
        keys = self._node.meta.state.mqtt_records.unreleased.keys_of(user, record_key(client_id))
        if keys:
            await self.save(user, client_id, {int.from_bytes(key[KEY_BYTES:]): b"" for key in keys})
