"""Tells a receiver of the alerts that were dropped or no longer notify it, and ends their incidents."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC
from itertools import islice

from iotdb_cluster.alerts.incidents import FAILURE, withdrawal
from iotdb_cluster.alerts.message_facts import AlertFacts, FormerAlert
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.receiver_records import KnownAlert
from iotdb_cluster.coordinator.alerts.alert_record import AlertRecord
from iotdb_cluster.coordinator.alerts.outlet import TURN_MS, Outlet
from iotdb_cluster.meta import commands
from iotdb_cluster.runtime.messengers import ReceiverKind

MESSAGE_ALERTS_MAX = 40
MESSAGE_INCIDENTS_MAX = 250


async def end_former_alerts(node: NodeContext, outlet: Outlet, records: Sequence[KnownAlert]) -> None:
    """Work on the first of these alerts for one turn, and remove their records once the receiver has been told."""
    turn, alerts = node.deadline(TURN_MS), [_former(node, known) for known in records[:MESSAGE_ALERTS_MAX]]
    for alert in alerts if outlet.kind.keeps_incidents else ():
        if not await _end_incidents(AlertRecord(node, outlet, alert.facts.id), outlet, alert, turn):
            return

    ids = [alert.facts.id for alert in alerts]
    if outlet.kind is not ReceiverKind.PAGERDUTY:  # where any message pages someone
        await outlet.announce(("removed", *ids), lambda composer: composer.removal(alerts))
    await node.meta.propose(commands.ForgetKnownAlerts(outlet.receiver.name, ids), node.write_deadline())


def _former(node: NodeContext, known: KnownAlert) -> FormerAlert:
    facts = AlertFacts(known.database, known.name, "", None, False, UTC, known.tag_names, (), None, known.id)
    return FormerAlert(facts, node.meta.state.tables.by_id(known.database, known.id) is None, known.since_ms)


async def _end_incidents(record: AlertRecord, outlet: Outlet, alert: FormerAlert, turn: Deadline) -> bool:
    """End the incidents of an alert until the turn is over, and return whether none is left."""
    if (failure := record.incidents.get(FAILURE)) is not None:
        await outlet.announce(alert.facts.id, lambda composer: composer.obsolete_failure(alert, failure))
        await record.end_failure(alert.facts)
    while record.incidents and not turn.passed:
        first = islice(record.incidents.items(), MESSAGE_INCIDENTS_MAX)
        events = [withdrawal(key, opening, f"the alert {alert.fate}") for key, opening in first]
        await record.send_events(alert.facts, events, outlet.recipients)
    return not record.incidents
