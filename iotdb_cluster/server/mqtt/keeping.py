"""Has the cluster keep what is not stored of published messages, before they are acknowledged."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from iotdb_cluster.common.errors import CallerError, CreationDenied, Status
from iotdb_cluster.common.kept_messages import KeepOutcome, RejectedMessage, UnstoredMessage, UnstoredValues
from iotdb_cluster.common.mqtt_counts import Tally
from iotdb_cluster.common.mqtt_rules import RuleMessage
from iotdb_cluster.dialects.write_outcomes import outcome_of
from iotdb_cluster.rpc.clients.service import ClientService
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.server.mqtt.packets import Publish


class QuotaExceeded(CallerError):
    """The error of a repairable message for whose replay there is no room."""


class Delivery(msgspec.Struct):
    """A published message on its way to an outcome. `error` decides its acknowledgement.

    `is_kept` is set once everything that is not stored has been kept, for a replay or as a bare payload.
    """

    message: Publish
    ruled: RuleMessage | None = None
    error: CallerError | None = None
    tally: Tally | None = None
    is_kept: bool = False

    @property
    def must_be_kept(self) -> bool:
        """Whether the message has a part that sending it again would not store."""
        return isinstance(self.error, UnstoredValues) or (self.error is not None and outcome_of(self.error).is_final)

    @property
    def fault(self) -> CallerError | None:
        """The error of the part that no replay can store."""
        return self.error.fault if isinstance(self.error, UnstoredValues) else self.error


async def keep_unstored(
    clients: ClientService, session: Session, deliveries: Sequence[Delivery], *, is_bridge: bool
) -> None:
    """Keep messages in their order, and replace the errors of those that are not kept. Runs on the node's loop."""
    try:
        await _keep_for_replay(clients, session, deliveries, is_bridge)
        await _keep_payloads(clients, session, deliveries)
    except CallerError as error:  # whatever its kind, it must not count as a rejection of the messages
        for delivery in deliveries:
            if not delivery.is_kept:
                delivery.error = CallerError(Status.PARTITION_NOT_READY, f"it could not be kept: {error.message}")


async def _keep_for_replay(
    clients: ClientService, session: Session, deliveries: Sequence[Delivery], is_bridge: bool
) -> None:
    repairable = [(item, item.error) for item in deliveries if isinstance(item.error, UnstoredValues)]
    if not repairable:
        return
    messages = [
        UnstoredMessage(item.message.topic, item.message.payload, error, bool(item.tally and item.tally.stored_values))
        for item, error in repairable
    ]
    outcomes = await clients.handler.keep_messages(session, messages)
    for (delivery, cause), outcome in zip(repairable, outcomes, strict=True):
        if outcome is KeepOutcome.KEPT:
            delivery.is_kept = cause.fault is None
        elif outcome is KeepOutcome.REFUSED or (cause.lacks_series and not is_bridge):  # a bridge has other devices
            delivery.error = _refusal(cause)
        else:
            text = f"no room to keep it for a replay: {cause.message}"
            delivery.error = QuotaExceeded(cause.code, text, detailed_code=cause.detailed_code)


async def _keep_payloads(clients: ClientService, session: Session, deliveries: Sequence[Delivery]) -> None:
    rejected = [(item, fault) for item in deliveries if item.must_be_kept and (fault := item.fault) is not None]
    if not rejected:
        return
    messages = [RejectedMessage(item.message.topic, item.message.payload, fault) for item, fault in rejected]
    outcomes = await clients.handler.keep_payloads(session, messages)
    for (delivery, fault), outcome in zip(rejected, outcomes, strict=True):
        delivery.is_kept = outcome is KeepOutcome.KEPT
        if outcome is KeepOutcome.REFUSED:
            delivery.error = _refusal(fault)


def _refusal(cause: CallerError) -> CallerError:
    return CreationDenied(f"neither kept nor acknowledged: {cause.message}")
