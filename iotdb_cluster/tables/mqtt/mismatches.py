"""Keeps the records that do not match their rule, and reads them again under a corrected rule."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import structs

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.kept_messages import KeptContent, KeptRow, PayloadFormat, UnstoredValues
from iotdb_cluster.common.mqtt_rules import MqttRule, RuleMessage
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.mqtt.payloads import RuleMismatch, read_records
from iotdb_cluster.tables.mqtt.repairs import is_settled
from iotdb_cluster.tables.mqtt.rows import MessageRows, ReadContext
from iotdb_cluster.tables.mqtt.times import ArrivalTimes
from iotdb_cluster.tables.mqtt.unstored import with_unstored_values


def keep_mismatches(
    messages: Sequence[RuleMessage], converted: MessageRows, unit_ns: int, arrivals: ArrivalTimes
) -> None:
    """Give the error `UnstoredValues` to each message with records that do not match its rule."""
    with_rows = {row.message for row in converted.rows} | {number for number, _ in converted.unstored}
    for number, mismatches in converted.mismatches.items():
        error = converted.errors[number]
        if not is_settled(error):  # the message will be sent again
            continue
        message = messages[number]
        records = read_records(message.payload, message.rule.list_keys)
        # The corrected rule may lack the option `time`, so each record reserves a time of arrival.
        times = [arrivals.assign(message.topic, message.held_ns // unit_ns) for _ in records]
        if isinstance(error, RuleMismatch) and number not in with_rows:
            content = KeptContent(PayloadFormat.UNREAD, [KeptRow(time) for time in times], payload=message.payload)
            converted.errors[number] = UnstoredValues(error, content)
            continue

        # The message's other rows may have the first of these times.
        rows = [KeptRow(time, record=index) for time, index in zip(times[-len(mismatches) :], mismatches, strict=True)]
        content = KeptContent(PayloadFormat.UNREAD, rows, payload=message.payload, list_keys=message.rule.list_keys)
        unread = UnstoredValues(mismatches[rows[0].record], content, converted.faults.get(number))
        if isinstance(error, UnstoredValues):
            error.unread = unread
        else:
            converted.errors[number] = unread


def read_again(content: KeptContent, topic: str, rule: MqttRule, context: ReadContext) -> KeptContent:
    """Return an unread message as if all its values had been kept under this rule. Raises CallerError."""
    arrival = content.rows[0].time
    records = frozenset(row.record for row in content.rows) if content.list_keys else None
    if records and not _divides_equally(content, rule):
        raise semantic_error("the rule now divides this partly stored message differently: check 'list' and 'time'")
    messages = [RuleMessage(rule, topic, content.payload, records=records)]
    context = context._replace(now_ns=arrival * context.unit_ns)
    # Without a table, every valid value is listed as unstored.
    converted = MessageRows(messages, None, context, CallerError(Status.NO_PERMISSION, "there is no table"))
    if converted.mismatches:
        raise next(iter(converted.mismatches[0].values()))
    if converted.faults:
        raise converted.faults[0]
    (unstored,) = with_unstored_values(messages, converted, context.unit_ns, ArrivalTimes(lambda: arrival)).errors
    if not isinstance(unstored, UnstoredValues) or len(unstored.content.rows) < len(records or ()):
        raise semantic_error("the rule now leaves out all values of a row: check its option 'fields'")
    if rule.time:
        return unstored.content

    rows = unstored.content.rows  # those of each device have consecutive times from `arrival`
    if max(row.time for row in rows) - arrival >= len(content.rows):
        raise semantic_error(
            "the rule now gives more rows than the message has times of arrival: set 'time', or remove 'list'"
        )
    timed = [structs.replace(row, time=content.rows[row.time - arrival].time) for row in rows]
    return structs.replace(unstored.content, rows=timed)


def _divides_equally(content: KeptContent, rule: MqttRule) -> bool:
    """Return whether a rule finds the same records as when the message was kept. They compare as text for NaN."""
    return repr(read_records(content.payload, content.list_keys)) == repr(read_records(content.payload, rule.list_keys))
