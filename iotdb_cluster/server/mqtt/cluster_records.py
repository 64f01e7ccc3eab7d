"""Gives the MQTT port's thread access to the cluster's records of sessions and retained messages."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.kept_messages import UnstoredValues
from iotdb_cluster.dialects.write_outcomes import outcome_of
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.rpc.mqtt_clients import MqttClientStore, Resumption, RetainedMessage
from iotdb_cluster.server.mqtt.ingest import Errors, MqttNode, is_line_protocol
from iotdb_cluster.server.mqtt.packets import BRIDGE_STATE_PREFIX, Publish


class NodeThread(Protocol):
    """The node's event loop, as seen from the port's. Calls reach it in the order in which they are made."""

    async def run[T](self, work: Coroutine[Any, Any, T]) -> T: ...

    def notify(self, callback: Callable[[], object]) -> None: ...


def _is_retained_value(message: Publish) -> bool:
    return message.is_retained and not message.topic.startswith(BRIDGE_STATE_PREFIX)


class ClusterRecords:
    """Calls the node's `MqttClientStore` on the node's event loop."""

    def __init__(self, node: MqttNode, thread: NodeThread) -> None:
        self._node = node
        self._thread = thread

    def _store(self) -> MqttClientStore:
        if (clients := self._node.clients) is None:
            raise CallerError(Status.PARTITION_NOT_READY, "the node is not serving clients")
        return clients.handler.mqtt_clients

    async def open_session(self, session: Session, client_id: str, expiry_s: int, *, resumes: bool) -> Resumption:
        """Register a connection, and return what existed of its session. Raises CallerError."""
        store = self._store()

        async def register() -> Resumption:
            resumption = await store.open_session(session, client_id, expiry_s)
            if expiry_s and (not resumes or resumption is Resumption.NONE):  # one that ends loses its receipts anyway
                try:
                    await store.clear_receipts(session, client_id)
                except BaseException:
                    store.close_session(session, client_id, expiry_s)
                    raise
            return resumption

        return await self._thread.run(register())

    async def load_receipts(self, session: Session, client_id: str) -> dict[int, bytes]:
        """Return the receipts of a session's QoS 2 messages by packet id. Raises CallerError."""
        return await self._thread.run(self._store().load_receipts(session, client_id))

    async def save_receipts(self, session: Session, client_id: str, receipts: Mapping[int, bytes]) -> None:
        """Set receipts, and remove those that are empty. Raises CallerError unless that is durable."""
        await self._thread.run(self._store().save_receipts(session, client_id, receipts))

    def has_own_times(self, message: Publish) -> bool:
        """Return whether a message's rule takes the times from its payload, so that a copy writes the same rows."""
        rule = None if (clients := self._node.clients) is None else clients.handler.mqtt_rule(message.topic)
        return rule is not None and bool(rule.time)

    def close_session(self, session: Session, client_id: str, expiry_s: int) -> None:
        if (clients := self._node.clients) is not None:
            self._thread.notify(partial(clients.handler.mqtt_clients.close_session, session, client_id, expiry_s))

    async def find_replays(self, session: Session, messages: dict[int, Publish]) -> list[int]:
        """Count the retained messages that equal the previous one of their topic, and return their keys."""
        retained = {
            index: RetainedMessage(message.topic, message.payload)
            for index, message in messages.items()
            if _is_retained_value(message)
        }
        if not retained or (clients := self._node.clients) is None:
            return []
        store = clients.handler.mqtt_clients

        async def find() -> list[bool]:
            return store.find_repeats(session, list(retained.values()))

        repeats = await self._thread.run(find())
        replays = [index for index, is_repeat in zip(retained, repeats, strict=True) if is_repeat]
        clients.published.replays += len(replays)
        return replays

    def remember_retained(self, session: Session, messages: Sequence[Publish], errors: Errors) -> None:
        """Record the retained messages among these that may have added rows, and that will not be sent again."""
        if (clients := self._node.clients) is None:
            return

        def is_stored_in_part(message: Publish, error: CallerError) -> bool:
            if isinstance(error, UnstoredValues):  # a replay will store it
                return True
            has_format = clients.handler.mqtt_rule(message.topic) is not None or is_line_protocol(message.payload)
            return has_format and outcome_of(error).is_final and error.code is not Status.NO_PERMISSION

        retained = [
            RetainedMessage(message.topic, message.payload, is_kept=isinstance(error, UnstoredValues))
            for message, error in zip(messages, errors, strict=True)
            if _is_retained_value(message) and (error is None or is_stored_in_part(message, error))
        ]
        if retained:
            self._thread.notify(partial(clients.handler.mqtt_clients.remember_retained, session, retained))
