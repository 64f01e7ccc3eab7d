"""Keeps the messages of which their rule could read no row, and reads them again under a corrected rule."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import structs

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.kept_messages import KeptContent, KeptRow, PayloadFormat, UnstoredValues
from iotdb_cluster.common.mqtt_rules import MqttRule, RuleMessage
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.mqtt.payloads import RuleMismatch, read_records
from iotdb_cluster.tables.mqtt.rows import MessageRows, ReadContext
from iotdb_cluster.tables.mqtt.times import ArrivalTimes
from iotdb_cluster.tables.mqtt.unstored import with_unstored_values


def keep_mismatches(
    messages: Sequence[RuleMessage], converted: MessageRows, unit_ns: int, arrivals: ArrivalTimes
) -> None:
    """Give the error `UnstoredValues` to each message that has no row because it does not match its rule."""
    with_rows = {row.message for row in converted.rows} | {number for number, _ in converted.unstored}
    for number, error in converted.faults.items():
        if isinstance(error, RuleMismatch) and number not in with_rows:
            message = messages[number]
            records = read_records(message.payload, message.rule.list_keys)
            # The corrected rule may lack the option `time`, so each record reserves a time of arrival.
            rows = [KeptRow(arrivals.assign(message.topic, message.held_ns // unit_ns)) for _ in records]
            converted.errors[number] = UnstoredValues(
                error, KeptContent(PayloadFormat.UNREAD, rows, payload=message.payload)
            )


def read_again(content: KeptContent, topic: str, rule: MqttRule, context: ReadContext) -> KeptContent:
    """Return an unread message as if all its values had been kept under this rule. Raises CallerError."""
    arrival = content.rows[0].time
    messages = [RuleMessage(rule, topic, content.payload)]
    context = context._replace(now_ns=arrival * context.unit_ns)
    # Without a table, every valid value is listed as unstored.
    converted = MessageRows(messages, None, context, CallerError(Status.NO_PERMISSION, "there is no table"))
    if converted.faults:
        raise converted.faults[0]
    (unstored,) = with_unstored_values(messages, converted, context.unit_ns, ArrivalTimes(lambda: arrival)).errors
    if not isinstance(unstored, UnstoredValues):
        raise semantic_error("the rule now leaves out all values: check its option 'fields'")
    if rule.time:
        return unstored.content

    rows = unstored.content.rows  # those of each device have consecutive times from `arrival`
    if max(row.time for row in rows) - arrival >= len(content.rows):
        raise semantic_error(
            "the rule now gives more rows than the message has times of arrival: set 'time', or remove 'list'"
        )
    timed = [structs.replace(row, time=content.rows[row.time - arrival].time) for row in rows]
    return structs.replace(unstored.content, rows=timed)
