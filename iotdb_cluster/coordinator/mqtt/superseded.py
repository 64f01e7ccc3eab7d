"""Describes the replayed rows that have met another value in a cell. Only the operator knows which one is right."""

from __future__ import annotations

import json
from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple

from msgspec import structs

from iotdb_cluster.common.kept_messages import KeptRow
from iotdb_cluster.common.mqtt_payloads import Record, read_records
from iotdb_cluster.common.mqtt_rules import MqttRule
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.coordinator.mqtt.kept_table import SUPERSEDED, SUPERSEDED_DAYS, KeptMessage
from iotdb_cluster.meta.kept_table import KEPT_TABLE
from iotdb_cluster.tables.layout import STORAGE_NODES, SplitPaths

_ERROR = "superseded: a cell of this row already had another value, which may be older or newer"


class ReplayedRows(NamedTuple):
    """Rows of a message as they were before a replay, with keys that are equal for rows that may be the same."""

    message: KeptMessage
    rows: list[KeptRow]
    keys: list[Hashable]
    rule: MqttRule | None


def sort_out_superseded(
    replayed: Sequence[ReplayedRows], conflicts: list[tuple[str, int]]
) -> tuple[list[dict[str, Any]], dict[int, list[KeptRow]]]:
    """Decide what becomes of the replayed rows at these devices and times.

    Return a row for the table of kept messages for each that is superseded. Also return, by their index in
    `replayed`, those that a further tag could tell from the stored row. They wait for another rule.
    """
    times = {_key_of(device, time): time for device, time in conflicts}
    # A changed rule can give a row other tags than it was kept with. It is then known only by its time.
    unmatched_times = {times[key] for key in times.keys() - {key for part in replayed for key in part.keys}}
    descriptions = []
    held: dict[int, list[KeptRow]] = {}
    for index, (message, rows, keys, rule) in enumerate(replayed):
        superseded = [row for row, key in zip(rows, keys, strict=True) if key in times or row.time in unmatched_times]
        content = message.content
        records = read_records(content.payload, content.list_keys) if superseded and rule is not None else []
        fields = {"user_name": message.user, "topic": message.topic, "error": _ERROR, "bytes": -1}
        for row in superseded:
            if rule is not None and _has_possible_tag(records[row.record], rule):
                held.setdefault(index, []).append(structs.replace(row, source=rule.row_identity))
            else:
                descriptions.append(fields | {"sample": _sample(row, records)})
    return descriptions, held


def _has_possible_tag(record: Record, rule: MqttRule) -> bool:
    """Return whether a record has a text or an integer that is no tag yet, and a value besides it."""
    reserved = {rule.time, *(path for path, _ in rule.tags)}
    values = [value for key, value in record.items() if key not in reserved and value is not None]
    return len(values) > 1 and any(type(value) in (str, int) for value in values)


def superseded_warning(rows: int) -> WarningText:
    return WarningText(
        f"in {count_of(rows, 'rows')}, a kept value was not stored because its cell has another value, which may be "
        f"older. Review them within {SUPERSEDED_DAYS} days, and before DISCARD MQTT MESSAGES: "
        f'SELECT topic, sample FROM "{KEPT_TABLE.database}".{KEPT_TABLE.name} WHERE {SUPERSEDED}'
    )


def _key_of(device: str, time: int) -> Hashable:
    if is_table_path(device):
        path = SplitPaths([device])
        tags = [path.tag(position).tolist()[0] for position in range(device.count(".") + 1 - STORAGE_NODES)]
        return time, frozenset(tag.decode() for tag in tags if tag is not None)
    return device, time


def _sample(row: KeptRow, records: list[Record]) -> str:
    """Describe a row as JSON. Only a message under a rule has `records`."""
    sample: dict[str, Any] = {"time": row.time, "tags": row.labels}
    if records:
        positions = set(row.positions)
        members = enumerate(records[row.record].items())
        sample["values"] = dict(member for position, member in members if position in positions)
    else:
        sample |= {"source": row.source, "values": row.values}
    return json.dumps(sample)
