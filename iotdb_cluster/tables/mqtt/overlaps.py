"""Finds the rows that would overwrite a value of their own message or of a recent one."""

from __future__ import annotations

import threading
from typing import TypeAlias

from iotdb_cluster.common.limits import MIB
from iotdb_cluster.sql.source import abbreviate
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.mqtt.rows import MessageRow, MessageRows, shown
from iotdb_cluster.tables.mqtt.values import ValueKind, exact_kind

GENERATION_BYTES_MAX = 4 * MIB  # two generations of rows are kept
_RowKey: TypeAlias = tuple[str, int]  # the device and the time in ns
_Cells: TypeAlias = dict[str, tuple[object, MessageRow]]  # each field's value, with the row that gave it
_Generation: TypeAlias = dict[_RowKey, MessageRow | _Cells]  # cells, if several rows have had the key


class RecentRows:
    """The latest rows with times from their payloads, by device and time. Any thread may call `admit`.

    Rows are added and forgotten in bulk, so a batch that overlaps nothing needs no look-up per row in Python.
    """

    def __init__(self) -> None:
        self._newer: _Generation = {}
        self._older: _Generation = {}
        self._newer_bytes = 0
        self._lock = threading.Lock()

    def admit(self, converted: MessageRows) -> None:
        """Reject and remove the rows that would overwrite a value of their own message or of another topic.

        A later message on the same topic is a correction. It is kept, and its `replacement` describes the change.
        """
        added = {(row.device, row.time_ns): row for row in converted.rows if row.time_ns is not None}
        if not added:
            return
        keys = added.keys()
        with self._lock:
            is_new = keys.isdisjoint(self._newer.keys()) and keys.isdisjoint(self._older.keys())
            if is_new and len(added) == len(converted.rows):
                if self._make_room(converted.size_bytes):
                    self._newer |= added
                return
            overlaps = [{key: rows[key] for key in keys & rows.keys()} for rows in (self._older, self._newer)]
        # The comparison runs without the lock, because the event loop must not wait for a worker.
        written: dict[_RowKey, _Cells] = {}
        converted.rows = [row for row in converted.rows if _admit_row(converted, row, written, overlaps)]
        joined = {key: _cells_of(entry) | written[key] for key, entry in overlaps[1].items() if key in written}
        with self._lock:
            generation = self._newer
            if self._make_room(2 * converted.size_bytes):
                self._newer |= written
                if self._newer is generation:  # a generation must not keep the rows of an older one alive
                    self._newer |= joined

    def _make_room(self, size_bytes: int) -> bool:
        """Account for new rows, and forget the oldest ones if necessary. Return False if they are too large to keep."""
        if size_bytes > GENERATION_BYTES_MAX:
            return False
        self._newer_bytes += size_bytes
        if self._newer_bytes > GENERATION_BYTES_MAX:
            self._older = self._newer
            self._newer = {}
            self._newer_bytes = size_bytes
        return True


def _cells_of(entry: MessageRow | _Cells) -> _Cells:
    if isinstance(entry, dict):
        return entry
    return {column.name: (cell, entry) for column, cell in zip(entry.layout.fields, entry.cells, strict=True)}


def _admit_row(
    converted: MessageRows, row: MessageRow, written: dict[_RowKey, _Cells], recent: list[_Generation]
) -> bool:
    """Add a row to the cells that its batch has `written` and return True, or else reject it."""
    if row.time_ns is None:
        return True
    key = row.device, row.time_ns
    sources = [_cells_of(rows[key]) for rows in reversed(recent) if key in rows]
    if key in written:
        sources.insert(0, written[key])
    own = _cells_of(row)
    replacement = ""
    for name, (cell, _) in own.items() if sources else ():
        earlier_cell, earlier = next((cells[name] for cells in sources if name in cells), (cell, row))
        if earlier_cell == cell:
            continue
        is_same_message = earlier.source is row.source
        is_other_topic = earlier.source.topic != row.source.topic and earlier.source.rule is row.source.rule
        if is_same_message or is_other_topic:
            describe = _item_conflict if is_same_message else _topic_conflict
            first_error = next(iter(converted.collisions.get(row.message, {}).values()), None)
            converted.collide(row, first_error or semantic_error(describe(name, earlier, row)))
            return False
        replacement = replacement or row.source.replacement or _replacement(name, earlier, row)
    written.setdefault(key, {}).update(own)
    row.source.replacement = row.source.replacement or replacement
    return True


def _item_conflict(column: str, earlier: MessageRow, row: MessageRow) -> str:
    advice = _tag_advice(earlier, row) or "give each item its own time or tag"
    return f"items of the message have the same time and tags, but different values for '{column}': {advice}"


def _topic_conflict(column: str, earlier: MessageRow, row: MessageRow) -> str:
    return (
        f"the row would overwrite '{column}' in a row of the topic '{abbreviate(earlier.source.topic)}' with the same "
        f"time and tags: name the level of '{row.source.rule.topic}' in which the topics differ, such as {{device}}"
    )


def _replacement(column: str, earlier: MessageRow, row: MessageRow) -> str:
    advice = _tag_advice(earlier, row) or "send finer times, or use the time of arrival"
    return f"it replaced '{column}' of an earlier message with the same time and tags; if it is no correction, {advice}"


def _tag_advice(earlier: MessageRow, row: MessageRow) -> str:
    """Name the key that probably tells two rows apart: a text, or else an integer. Return '' if there is none."""
    earlier_values = dict(zip(earlier.layout.keys, earlier.values, strict=False))
    differing = [
        (key, value)
        for key, value in zip(row.layout.keys, row.values, strict=False)
        if earlier_values.get(key, value) != value
    ]
    candidates = [item for item in differing if exact_kind(item[1]) is ValueKind.TEXT]
    candidates += [item for item in differing if type(item[1]) in (str, int)]
    if len(differing) < 2 or not candidates:
        return ""
    key, value = candidates[0]
    return f"add '{abbreviate(key)}' ({shown(earlier_values[key])}, {shown(value)}) to the option 'tags'"
