"""Describes the replayed rows that have met another value in a cell. Only the operator knows which one is right."""

from __future__ import annotations

import json
from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple

from iotdb_cluster.common.kept_messages import KeptRow, PayloadFormat
from iotdb_cluster.common.mqtt_payloads import read_records
from iotdb_cluster.common.table_paths import is_table_path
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


def describe_superseded(replayed: Sequence[ReplayedRows], conflicts: list[tuple[str, int]]) -> list[dict[str, Any]]:
    """Return a row for the table of kept messages for each replayed row at one of these devices and times."""
    times = {_key_of(device, time): time for device, time in conflicts}
    # A changed rule can give a row other tags than it was kept with. It is then known only by its time.
    unmatched_times = {times[key] for key in times.keys() - {key for part in replayed for key in part.keys}}
    descriptions = []
    for message, rows, keys in replayed:
        superseded = [row for row, key in zip(rows, keys, strict=True) if key in times or row.time in unmatched_times]
        if superseded:
            fields = {"user_name": message.user, "topic": message.topic, "error": _ERROR, "bytes": -1}
            descriptions += [fields | {"sample": sample} for sample in _samples(message, superseded)]
    return descriptions


def superseded_warning(rows: int) -> str:
    return (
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


def _samples(message: KeptMessage, rows: list[KeptRow]) -> list[str]:
    content = message.content
    records = read_records(content.payload, content.list_keys) if content.format is PayloadFormat.RULE else []
    samples = []
    for row in rows:
        sample: dict[str, Any] = {"time": row.time, "tags": row.labels}
        if records:
            positions = set(row.positions)
            members = enumerate(records[row.record].items())
            sample["values"] = dict(member for position, member in members if position in positions)
        else:
            sample |= {"source": row.source, "values": row.values}
        samples.append(json.dumps(sample))
    return samples
