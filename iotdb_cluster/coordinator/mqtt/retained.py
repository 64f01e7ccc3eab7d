"""Remembers the latest retained message of each topic that a bridge has forwarded, to recognize its replays."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.coordinator.mqtt.records import RecordStore, record_key
from iotdb_cluster.meta.mqtt_records import VALUE_BYTES, RecordKind
from iotdb_cluster.rpc.mqtt_clients import RetainedMessage
from iotdb_cluster.runtime.turns import paced

_RETAINED = RecordKind.RETAINED
_TABLE_ID_BYTES = 8
_WITHOUT_TABLE = 0  # in place of a table id, for a message that has no rule
_ANY_TABLE = 2**64 - 1  # likewise for a kept message, which will be stored in whichever table its rule names by then


class RetainedMessages:
    """A record has the id of the table that received the message, and a digest of the payload.

    A replay is thus stored again if its table was dropped, or if its rule now names another table.
    """

    def __init__(self, node: NodeContext, store: RecordStore) -> None:
        self._node = node
        self._store = store
        self._swept_at = 0  # `MetaState.decided` at the last complete sweep

    def _value(self, message: RetainedMessage) -> bytes:
        """Return the record of a message. It is empty if the message clears its topic."""
        state = self._node.meta.state
        rule = state.mqtt_rules.topics.match(message.topic)
        table = None if rule is None else state.tables.get(rule.database, rule.table)
        table_id = _WITHOUT_TABLE if table is None else table.id
        if message.is_kept:
            table_id = _ANY_TABLE
        if not message.payload:
            return b""
        digest = blake2b(message.payload, digest_size=VALUE_BYTES - _TABLE_ID_BYTES).digest()
        return table_id.to_bytes(_TABLE_ID_BYTES) + digest

    def find_repeats(self, user: str, messages: Sequence[RetainedMessage]) -> list[bool]:
        """Return for each message whether it equals the previous one of its topic, in this list or before it."""
        payloads: dict[str, bytes] = {}
        repeats = []
        for message in messages:
            if message.topic in payloads:
                repeats.append(payloads[message.topic] == message.payload)
            else:
                known = self._store.get(_RETAINED, user, record_key(message.topic))
                forms = message, message._replace(is_kept=True)
                repeats.append(bool(known) and known in map(self._value, forms))
            payloads[message.topic] = message.payload
        return repeats

    def remember(self, user: str, messages: Sequence[RetainedMessage]) -> None:
        """Record messages as the latest of their topics."""
        for message in messages:
            key, value = record_key(message.topic), self._value(message)
            if value != self._store.get(_RETAINED, user, key):
                self._store.put(_RETAINED, user, key, value)

    async def sweep(self) -> None:
        """Remove the records of dropped tables."""
        meta = self._node.meta
        if not (meta.leads and meta.state.mqtt_records[_RETAINED]):
            return
        if (decided := meta.state.decided) == self._swept_at:
            return
        tables = {_WITHOUT_TABLE, _ANY_TABLE, *(table.id for table in meta.state.tables.all_tables())}
        async for user, key, value in paced(self._store.items(_RETAINED)):
            if meta.state.decided != decided:  # `tables` may lack a new table
                return
            if int.from_bytes(value[:_TABLE_ID_BYTES]) not in tables and not self._store.is_pending(
                _RETAINED, user, key
            ):
                self._store.put(_RETAINED, user, key, b"", expected=value)
        self._swept_at = decided
