"""Keeps the payloads and records that another rule could store; see docs/design/mqtt-kept-messages.md."""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.kept_messages import KeptContent, KeptRow, PayloadFormat, UnstoredValues
from iotdb_cluster.common.mqtt_payloads import RuleMismatch, read_records, storable_records
from iotdb_cluster.common.mqtt_rules import RuleMessage
from iotdb_cluster.tables.mqtt.repairs import is_settled
from iotdb_cluster.tables.mqtt.rows import MessageRows
from iotdb_cluster.tables.mqtt.times import ArrivalTimes


def keep_mismatches(
    messages: Sequence[RuleMessage], converted: MessageRows, unit_ns: int, arrivals: ArrivalTimes
) -> None:
    """Give the error `UnstoredValues` to each message with records that its rule does not store."""
    divided = {row.message for row in converted.rows if row.record not in converted.mismatches.get(row.message, ())}
    divided.update(converted.faults, converted.collisions, (number for number, _ in converted.unstored))
    for number, mismatches in converted.mismatches.items():
        error = converted.errors[number]
        if not is_settled(error):  # the message will be sent again
            continue
        message = messages[number]
        # The corrected rule may lack the option `time`, so each record reserves a time of arrival.
        times = [arrivals.assign(message.topic, message.held_ns // unit_ns) for _ in range(_record_count(message))]
        if number in divided:
            collisions = converted.collisions.get(number, {})
            # The message's other rows may have the first of these times.
            rows = [
                KeptRow(time, message.rule.row_identity if record in collisions else "", record=record)
                for time, record in zip(times[-len(mismatches) :], sorted(mismatches), strict=True)
            ]
            content = KeptContent(PayloadFormat.UNREAD, rows, payload=message.payload, list_keys=message.rule.list_keys)
        else:
            content = KeptContent(PayloadFormat.UNREAD, [KeptRow(time) for time in times], payload=message.payload)

        unread = UnstoredValues(mismatches[min(mismatches)], content, converted.faults.get(number))
        unread.is_doubtful = not any(isinstance(cause, RuleMismatch) for cause in mismatches.values())
        if isinstance(error, UnstoredValues):
            error.unread = unread
        else:
            converted.errors[number] = unread


def _record_count(message: RuleMessage) -> int:
    try:
        return len(read_records(message.payload, message.rule.list_keys))
    except CallerError:  # the message is kept because its list gives too many rows
        return len(storable_records(message.payload))
