"""Reads a kept payload under its topic's current rule, so that a replay stores what a new message would."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Sequence
from typing import NamedTuple

from msgspec import structs

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.kept_messages import KeptContent, KeptRow, PayloadFormat
from iotdb_cluster.common.mqtt_payloads import read_records
from iotdb_cluster.common.mqtt_rules import MqttRule, RuleMessage
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.mqtt.rows import MessageRows, ReadContext, UnstoredPart
from iotdb_cluster.tables.mqtt.unstored import labels_of

SHIFTED_TOPICS_MAX = 100_000  # rows of further topics can get equal times, and are then reported as superseded
CHANGED_OPTIONS = "the rule's option 'list' or 'time' has changed: set it back for the replay"
_LEFT_OUT = "the rule now leaves out all values of a row: check its option 'fields'"
COLLIDES = "a row has the same time and tags as another one: correct the rule's pattern, 'tags' or 'time'"


class Rereading(NamedTuple):
    """The rows of a kept message that are `ready` to be written, and those that are `held` back by `error`."""

    ready: list[KeptRow]
    held: list[KeptRow]
    error: CallerError | None


class ReplayedArrivals:
    """Gives times of arrival to the rows of messages that a replay reads, newest first.

    A rule with `list` can give more rows than a message has reserved times. It then takes those of its predecessors.
    """

    def __init__(self) -> None:
        self._earliest: dict[str, int] = {}

    def take(self, topic: str, reserved: Sequence[int], count: int) -> Sequence[int]:
        """Return at least `count` ascending times that no newer message of the topic has."""
        taken = self._earliest.pop(topic, math.inf)
        if count <= len(reserved) and reserved[-1] < taken:
            return reserved
        end = int(min(reserved[-1] + 1, taken))
        if len(self._earliest) < SHIFTED_TOPICS_MAX:
            self._earliest[topic] = end - count
        return range(end - count, end)


def read_again(
    content: KeptContent, topic: str, rule: MqttRule, context: ReadContext, arrivals: ReplayedArrivals
) -> Rereading:
    """Read a message that arrived at `context.now_ns`. Raises CallerError if none of its rows can be written."""
    _check_division(content, rule)
    records = frozenset(row.record for row in content.rows) if content.list_keys else None
    message = RuleMessage(rule, topic, content.payload, records=records)
    # Without a table, every valid value is listed as unstored.
    converted = MessageRows([message], None, context, CallerError(Status.NO_PERMISSION, "there is no table"))
    parts = {record: part for (_, record), part in sorted(converted.unstored.items())}
    mismatches = converted.mismatches.get(0, {})
    if not (parts or records):
        raise converted.errors[0] or semantic_error(_LEFT_OUT)

    ready = []
    held = []
    error = None
    for row in content.rows if records else _divide(content, topic, parts, mismatches, arrivals):
        part = parts.get(row.record)
        if row.source == rule.row_identity:
            held.append(row)
            error = error or semantic_error(COLLIDES)
        elif part is not None:
            ready.append(_follow_rule(row, part, context) if row.positions else _first_reading(row, part, context))
        elif row.positions:
            ready.append(row)
        else:
            held.append(row)
            error = error or mismatches.get(row.record) or semantic_error(_LEFT_OUT)
    if error is not None and not ready:
        raise error
    return Rereading(ready, held, error)


def _check_division(content: KeptContent, rule: MqttRule) -> None:
    """Raise CallerError unless a rule finds the records to which a message's rows refer."""
    if not content.list_keys or content.list_keys == rule.list_keys:
        return
    if content.format is PayloadFormat.RULE:
        raise semantic_error(CHANGED_OPTIONS)
    # They are compared as text, because NaN equals nothing.
    if repr(read_records(content.payload, content.list_keys)) != repr(read_records(content.payload, rule.list_keys)):
        raise semantic_error("the rule now divides this partly stored message differently: check 'list' and 'time'")


def _divide(
    content: KeptContent,
    topic: str,
    parts: dict[int, UnstoredPart],
    mismatches: Collection[int],
    arrivals: ReplayedArrivals,
) -> list[KeptRow]:
    """Return an unread row for each record of a whole message. Those of one device get distinct times of arrival."""
    ranks = dict.fromkeys(parts, 0)
    counts = Counter[frozenset[str]]()
    for record, part in parts.items():
        if part.row.time_ns is None:
            device = frozenset(labels_of(part.row).values())
            ranks[record] = counts[device]
            counts[device] += 1
    ranks |= {record: rank for rank, record in enumerate(sorted(mismatches), max(counts.values(), default=0))}
    times = arrivals.take(topic, [row.time for row in content.rows], max(ranks.values()) + 1)
    return [KeptRow(times[rank], record=record) for record, rank in sorted(ranks.items())]


def _first_reading(row: KeptRow, part: UnstoredPart, context: ReadContext) -> KeptRow:
    """Return an unread row with all its values. Those without a valid name are included, so that they keep waiting."""
    time_ns = part.row.time_ns
    time, remainder = (row.time, 0) if time_ns is None else divmod(time_ns, context.unit_ns)
    positions = tuple(sorted(part.positions | part.row.layout.unnamed))
    return KeptRow(time, labels=labels_of(part.row), remainder=remainder, record=row.record, positions=positions)


def _follow_rule(row: KeptRow, part: UnstoredPart, context: ReadContext) -> KeptRow:
    """Apply the corrections of `tags`, `time_unit` and `time_zone` to a row that was read under an earlier rule."""
    positions = set(row.positions)
    tags = {position for _, position in part.row.layout.identity}
    if positions & tags:  # the row belongs to another device, which has none of its values
        positions = (positions - tags) | part.positions
    row = structs.replace(row, source="", labels=labels_of(part.row), positions=tuple(sorted(positions)))
    if part.row.time_ns is None or not positions >= part.positions:  # the rest of a stored row must join that row
        return row

    # The options may have changed along with the devices, so a time is replaced only if it is implausible.
    time, remainder = divmod(part.row.time_ns, context.unit_ns)
    arrival = context.now_ns // context.unit_ns
    if arrival // 2 <= row.time <= arrival or abs(row.time - arrival) <= abs(time - arrival):
        return row
    return structs.replace(row, time=time, remainder=remainder)
