"""What the cluster remembers about MQTT clients, as the MQTT port uses it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Mapping, Sequence

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.mqtt.records import RecordStore
from iotdb_cluster.coordinator.mqtt.retained import RetainedMessages
from iotdb_cluster.coordinator.mqtt.sessions import SessionKeeper
from iotdb_cluster.coordinator.mqtt.unreleased import UnreleasedStore
from iotdb_cluster.rpc.mqtt_clients import Login, Resumption, RetainedMessage
from iotdb_cluster.runtime.maintenance import MaintenanceJob
from iotdb_cluster.runtime.tasks import completes_within

logger = logging.getLogger(__name__)

SWEEP_INTERVAL_S = 10
COMMIT_MS_MAX = 2_000  # for the last changes of records when the node stops
STOP_MS_MAX = 22_000  # as long as another node may take for its port's last writes and that commit
POLL_MS = 100
RESPONSE_MS_MAX = 1_000


class MqttClients:
    """The node's `rpc.mqtt_clients.MqttClientStore`. Its `loops` also run without an MQTT port, to remove records."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._store = RecordStore(node)
        self._sessions = SessionKeeper(node, self._store)
        self._retained = RetainedMessages(node, self._store)
        self._unreleased = UnreleasedStore(node, self._store)
        self.loops = {"MQTT sessions": self._store.run}
        self._is_draining = False
        node.runner.add(MaintenanceJob("mqtt_records", self._sweep, 1000 * SWEEP_INTERVAL_S, share=0.1))
        node.calls.serve(messages.MQTT_DRAINING, self._serve_draining)

    async def open_session(self, login: Login, client_id: str, expiry_s: int) -> Resumption:
        login.require_open()
        return await self._sessions.open(login.user, client_id, login.id, expiry_s)

    def close_session(self, login: Login, client_id: str, expiry_s: int) -> None:
        self._sessions.close(login.user, client_id, login.id, expiry_s)

    async def load_receipts(self, login: Login, client_id: str) -> dict[int, bytes]:
        return await self._unreleased.load(login.user, client_id)

    async def save_receipts(self, login: Login, client_id: str, receipts: Mapping[int, bytes]) -> None:
        login.require_open()
        await self._unreleased.save(login.user, client_id, receipts)

    async def clear_receipts(self, login: Login, client_id: str) -> None:
        await self._unreleased.clear(login.user, client_id)

    def find_repeats(self, login: Login, messages: Sequence[RetainedMessage]) -> list[bool]:
        return self._retained.find_repeats(login.user, messages)

    def remember_retained(self, login: Login, messages: Sequence[RetainedMessage]) -> None:
        if not login.has_ended:
            self._retained.remember(login.user, messages)

    async def prepare_stop(self, draining: Awaitable[None]) -> None:
        deadline = self._node.deadline(STOP_MS_MAX)
        self._is_draining = True
        try:
            await draining
            await self._commit()
        finally:
            self._is_draining = False
        await self._wait_for_draining_nodes(deadline)

    async def _commit(self) -> None:
        try:
            is_committed = await completes_within(self._store.commit(), COMMIT_MS_MAX)
        except CallerError:
            is_committed = False
        if not is_committed:
            logger.error("the latest retained MQTT messages are not recorded, so a bridge's replay may add rows")

    async def _wait_for_draining_nodes(self, deadline: Deadline) -> None:
        """Keep this node's replicas available to the nodes that were told to stop together with it."""
        node = self._node
        others = [member.id for member in node.meta.state.nodes if member.registered and member.id != node.id]
        while others and deadline.left_ms > 0:
            await asyncio.sleep(POLL_MS / 1000)  # also before the first call: their signals may come a little later
            limit = deadline.within(node.calls.patience_ms(RESPONSE_MS_MAX))
            responses = await node.calls.call_each(others, messages.MQTT_DRAINING, None, limit)
            others = [other for other, response in zip(others, responses, strict=True) if response is True]

    async def _serve_draining(self, _: None, __: Deadline) -> bool:
        return self._is_draining

    def forget_user(self, user: str) -> None:
        """Remove what only this node knows about the clients of a dropped user."""
        self._sessions.forget_user(user)

    async def _sweep(self) -> None:
        await self._sessions.sweep()
        await self._retained.sweep()
