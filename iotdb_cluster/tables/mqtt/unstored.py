"""Works out which values of messages under rules are left after a write."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from msgspec import structs

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.kept_messages import KeptContent, KeptRow, PayloadFormat, UnstoredValues
from iotdb_cluster.common.mqtt_counts import Tally, unreadable_payload
from iotdb_cluster.common.mqtt_rules import RuleMessage
from iotdb_cluster.tables.mqtt.repairs import is_settled
from iotdb_cluster.tables.mqtt.rows import MessageRow, MessageRows
from iotdb_cluster.tables.mqtt.times import ArrivalTimes
from iotdb_cluster.tables.mqtt.values import to_text


class RuleOutcomes(NamedTuple):
    """The error of each message, and the latest time of arrival that was given to an unstored row, or 0."""

    errors: list[CallerError | None]
    last_arrival: int


def with_unstored_values(
    messages: Sequence[RuleMessage], converted: MessageRows, unit_ns: int, arrivals: ArrivalTimes
) -> RuleOutcomes:
    """Give the messages with repairable values the error `UnstoredValues`. Those get the times of their rows."""
    times = {(row.message, row.record): (time, remainder) for row, time, remainder in converted.timed}
    kept: dict[int, list[KeptRow]] = {}
    causes: dict[int, CallerError] = {}
    last_arrival = 0
    for key, (row, positions, cause) in sorted(converted.unstored.items()):
        labels = labels_of(row)
        if row.time_ns is not None:
            times[key] = divmod(row.time_ns, unit_ns)
        elif key not in times:
            device = row.device or _provisional_device(row, labels)
            times[key] = arrivals.assign(device, row.source.held_ns // unit_ns), 0
            last_arrival = max(last_arrival, times[key][0])
        time, remainder = times[key]
        rest = KeptRow(time, labels=labels, remainder=remainder, record=row.record, positions=tuple(sorted(positions)))
        kept.setdefault(row.message, []).append(rest)
        causes.setdefault(row.message, cause)

    errors = list(converted.errors)
    for number, rows in kept.items():
        if is_settled(errors[number]):
            message = messages[number]
            content = KeptContent(PayloadFormat.RULE, rows, payload=message.payload, list_keys=message.rule.list_keys)
            errors[number] = UnstoredValues(causes[number], content, converted.faults.get(number))
    return RuleOutcomes(errors, last_arrival)


def record_tallies(messages: Sequence[RuleMessage], converted: MessageRows) -> None:
    """Set the `tally` of each message after its write."""
    stored = {(row.message, row.record): row.layout.placed_count for row, _, _ in converted.timed}
    for key in converted.failed:
        stored.pop(key, None)
    for number, (message, counts) in enumerate(zip(messages, converted.counts, strict=True)):
        overwritten = converted.collisions.get(number, ())
        message.tally = tally = Tally() if counts else unreadable_payload()
        for record, values in counts.items():
            tally.add_line(values, 0 if record in overwritten else stored.get((number, record), 0))


def labels_of(row: MessageRow) -> dict[str, str]:
    """Return the tags of a row by name."""
    return {name: (to_text(row.values[position]) or b"").decode() for name, position in row.layout.identity}


def _provisional_device(row: MessageRow, labels: dict[str, str]) -> str:
    """Return a name for the device of a row whose table or tags do not exist yet."""
    return repr((row.layout.rule.database, row.layout.rule.table, sorted(labels.values())))


def record_progress(messages: Sequence[RuleMessage], converted: MessageRows) -> None:
    """Remove the values that a replay has stored from the `kept` rows of their messages, and mark the collisions."""
    for number, records in converted.collisions.items():
        if (kept := messages[number].kept) is not None:
            for record in records.keys() & converted.mismatches.get(number, {}).keys():
                kept[record] = structs.replace(kept[record], source=messages[number].rule.row_identity)
    for row, _, _ in converted.timed:
        if (kept := row.source.kept) is not None and (row.message, row.record) not in converted.failed:
            earlier = kept.pop(row.record)
            if positions := set(earlier.positions) - (row.layout.positions - row.layout.unplaced):
                kept[row.record] = structs.replace(earlier, positions=tuple(sorted(positions)))
