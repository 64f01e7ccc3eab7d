"""What the cluster remembers about MQTT clients, as the MQTT port uses it."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.coordinator.mqtt.records import RecordStore
from iotdb_cluster.coordinator.mqtt.retained import RetainedMessages
from iotdb_cluster.coordinator.mqtt.sessions import SessionKeeper
from iotdb_cluster.rpc.mqtt_clients import Login, Resumption, RetainedMessage

SWEEP_INTERVAL_S = 10


class MqttClients:
    """The node's `rpc.mqtt_clients.MqttClientStore`. Its `loops` also run without an MQTT port, to remove records."""

    def __init__(self, node: NodeContext) -> None:
        self._store = RecordStore(node)
        self._sessions = SessionKeeper(node, self._store)
        self._retained = RetainedMessages(node, self._store)
        self.loops = [self._store.run, self._sweep_forever]

    async def open_session(self, login: Login, client_id: str, expiry_s: int) -> Resumption:
        login.require_open()
        return await self._sessions.open(login.user, client_id, login.id, expiry_s)

    def close_session(self, login: Login, client_id: str, expiry_s: int) -> None:
        self._sessions.close(login.user, client_id, login.id, expiry_s)

    def find_repeats(self, login: Login, messages: Sequence[RetainedMessage]) -> list[bool]:
        return self._retained.find_repeats(login.user, messages)

    def remember_retained(self, login: Login, messages: Sequence[RetainedMessage]) -> None:
        if not login.has_ended:
            self._retained.remember(login.user, messages)

    async def commit(self) -> None:
        await self._store.commit()

    def forget_user(self, user: str) -> None:
        """Remove what only this node knows about the clients of a dropped user."""
        self._store.forget_user(user)
        self._sessions.forget_user(user)

    async def _sweep_forever(self) -> None:
        while True:
            await asyncio.sleep(SWEEP_INTERVAL_S)
            await self._store.replicate_local()
            await self._sessions.sweep()
            await self._retained.sweep()
