"""Keeps a receiver's record of one alert in the meta state, so that any leader can continue or end its incidents."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from itertools import batched

import msgspec

from iotdb_cluster.alerts import incidents
from iotdb_cluster.alerts.incidents import FAILURE, Incidents
from iotdb_cluster.alerts.message_facts import AlertFacts, Episode
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.receiver_records import KnownAlert, Opening
from iotdb_cluster.coordinator.alerts.outlet import Outlet, Sent
from iotdb_cluster.meta import commands
from iotdb_cluster.tables.catalog import Table

RECORDS_BYTES_MAX = 2_000_000  # of one receiver, which is about 20,000 incidents
COMMAND_INCIDENTS_MAX = 1_000


class AlertRecord:
    """What one receiver has of one alert. Nothing is recorded before cluster level 12.

    An incident is recorded before the message that opens it, and removed after the one that ends it.
    """

    def __init__(self, node: NodeContext, outlet: Outlet, alert_id: int) -> None:
        self._node = node
        self._outlet = outlet
        self._alert_id = alert_id

    @property
    def _stored(self) -> KnownAlert | None:
        receiver = self._node.meta.state.receivers.get(self._outlet.receiver.name)
        return receiver.known_alert(self._alert_id) if receiver else None

    @property
    def incidents(self) -> Incidents:
        return stored.incidents if (stored := self._stored) else {}

    def is_outdated(self, alert: Table) -> bool:
        """Return whether the record lacks the alert's present names, or has the incidents of an earlier URL."""
        if (stored := self._stored) is None:
            return self._node.meta.state.features.known_alerts
        has_names = (stored.name, stored.tag_names) == (alert.name, tuple(tag.name for tag in alert.tags))
        return not has_names or (bool(stored.incidents) and not self._outlet.kind.keeps_incidents)

    async def update(self, alert: AlertFacts) -> None:
        await self._store(alert, {}, () if self._outlet.kind.keeps_incidents else self.incidents)

    async def send_events(self, alert: AlertFacts, events: Sequence[Episode], recipients: Sequence[str]) -> Sent:
        """Send the first events like `Outlet.send_events`, and record what they do to incidents."""
        if not self._outlet.kind.keeps_incidents:
            return await self._outlet.send_events(alert, events, recipients)
        await self.reserve(alert, events)
        sent = await self._outlet.send_events(alert, incidents.with_openings(self.incidents, events), recipients)
        now_ms = self._node.world.clock.wall_ms()
        confirmed, ended = incidents.changes_after(self.incidents, events[: sent.length], now_ms)
        if confirmed or ended:
            await self._store(alert, confirmed, ended)
        return sent

    async def reserve(self, alert: AlertFacts, episodes: Iterable[Episode]) -> None:
        """Record the incidents that these episodes will open, as far as there is room."""
        for part in batched(episodes, COMMAND_INCIDENTS_MAX, strict=False):
            if not (openings := incidents.new_openings(self.incidents, alert, part)):
                continue
            if not (fitting := self._fitting(openings)):
                return
            await self._store(alert, fitting)

    def _fitting(self, openings: Incidents) -> dict[str, Opening]:
        receiver = self._node.meta.state.receivers.named(self._outlet.receiver.name)
        room = RECORDS_BYTES_MAX - len(msgspec.json.encode(receiver.alerts))
        fitting = {}
        for key, opening in openings.items():
            if (room := room - len(msgspec.json.encode((key, opening)))) < 0:
                break
            fitting[key] = opening
        return fitting

    async def open_failure(self, alert: AlertFacts) -> None:
        if self._outlet.kind.keeps_incidents and FAILURE not in self.incidents:
            await self._store(alert, {FAILURE: Opening(alert.name, (), (), self._node.world.clock.wall_ms())})

    async def end_failure(self, alert: AlertFacts) -> None:
        if FAILURE in self.incidents:
            await self._store(alert, {}, [FAILURE])

    async def _store(self, alert: AlertFacts, openings: dict[str, Opening], ended: Collection[str] = ()) -> None:
        node = self._node
        if not node.meta.state.features.known_alerts:
            return
        self._outlet.check_current()
        since_ms = stored.since_ms if (stored := self._stored) else node.world.clock.wall_ms()
        known = KnownAlert(alert.id, alert.database, alert.name, tuple(alert.tag_names), since_ms, openings)
        command = commands.RecordKnownAlert(self._outlet.receiver.name, known, list(ended))
        await node.meta.propose(command, node.write_deadline())
