"""Finds the rows that would overwrite a value of their own message or of a recent one."""

from __future__ import annotations

import threading

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.mqtt_payloads import rule_mismatch
from iotdb_cluster.sql.source import abbreviate
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.mqtt.device_names import may_be_name, names_a_device
from iotdb_cluster.tables.mqtt.rows import MessageRow, MessageRows, shown
from iotdb_cluster.tables.mqtt.values import ValueKind, exact_kind

GENERATION_BYTES_MAX = 4 * MIB  # two generations of rows are kept
type _RowKey = tuple[str, int]  # the device and the time in ns
type _Cells = dict[str, tuple[object, MessageRow]]  # each field's value, with the row that gave it
type _Generation = dict[_RowKey, MessageRow | _Cells]  # cells, if several rows have had the key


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
        """Reject and remove the rows that would overwrite a value of their message, another topic or another device.

        Any other later message may be a correction. It is written, and its `replacement` describes the change. If the
        earlier row is in the same batch, its message gets an error, so that it is kept.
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
    overwritten: list[tuple[str, MessageRow]] = []
    for name, (cell, _) in own.items() if sources else ():
        earlier_cell, earlier = next((cells[name] for cells in sources if name in cells), (cell, row))
        if earlier_cell == cell:
            continue
        first_error = next(iter(converted.collisions.get(row.message, {}).values()), None)
        if (error := _conflict(name, earlier, row, first_error)) is not None:
            converted.collide(row, error)
            return False
        if name in written.get(key, ()):
            overwritten.append((name, earlier))
        replacement = replacement or row.source.replacement or _replacement(name, earlier, row)
    for name, earlier in overwritten:
        first_error = next(iter(converted.collisions.get(earlier.message, {}).values()), None)
        converted.overwrite(earlier, first_error or semantic_error(_overwritten(name, earlier, row)))
    written.setdefault(key, {}).update(own)
    row.source.replacement = row.source.replacement or replacement
    return True


def _conflict(column: str, earlier: MessageRow, row: MessageRow, known: CallerError | None) -> CallerError | None:
    """Return the error for a row with another value in a cell, or None if it may be a correction.

    The `known` error of the message's other rows is used again, because wording one for each row is slow.
    """
    if earlier.source is row.source:
        return known or semantic_error(_item_conflict(column, earlier, row))
    if earlier.source.rule is not row.source.rule:
        return None
    if earlier.source.topic != row.source.topic:
        return known or semantic_error(_topic_conflict(column, earlier, row))
    if (key := _device_key(earlier, row)) is None:
        return None
    text = f"the row would overwrite '{column}' of another device's message with the same time and tags"
    return known or rule_mismatch(f"{text}: {_add_tag(key, earlier, row)}")


def stored_device_error(row: MessageRow) -> CallerError:
    """Return the error for a row that would change a stored one, which may have come from another device."""
    key = max((row.layout.keys[position] for position in row.names()), key=names_a_device)
    text = "the row would overwrite a stored one with the same time and tags, which may be another device's"
    return rule_mismatch(
        f"{text}: add the key that tells them apart, such as '{abbreviate(key)}', to the option 'tags'"
    )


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


def _overwritten(column: str, earlier: MessageRow, row: MessageRow) -> str:
    advice = _tag_advice(earlier, row) or "send finer times, or use the time of arrival"
    text = f"a later message with the same time and tags replaced '{column}'"
    return f"{text}; discard this one if that is a correction, or else {advice}"


def _values_of(row: MessageRow) -> dict[str, object]:
    return dict(zip(row.layout.keys, row.values, strict=False))


def _differing(earlier: MessageRow, row: MessageRow) -> dict[str, object]:
    """Return the values of a row that differ from those of an earlier one, apart from the form of the time."""
    earlier_values = _values_of(earlier)
    return {
        key: value
        for key, value in _values_of(row).items()
        if key != row.source.rule.time and earlier_values.get(key, value) != value
    }


def _device_key(earlier: MessageRow, row: MessageRow) -> str | None:
    """Return a key whose values may show that two rows come from different devices or signals."""
    earlier_values = _values_of(earlier)
    differing = _differing(earlier, row)
    names = (row.layout.keys[position] for position in row.names())
    keys = (key for key in names if key in differing and may_be_name(key, earlier_values[key]))
    return max(keys, key=names_a_device, default=None)


def _tag_advice(earlier: MessageRow, row: MessageRow) -> str:
    """Name the key that probably tells two rows apart: a text, or else an integer. Return '' if there is none."""
    differing = _differing(earlier, row)
    candidates = [key for key, value in differing.items() if exact_kind(value) is ValueKind.TEXT]
    candidates += [key for key, value in differing.items() if type(value) in (str, int)]
    key = _device_key(earlier, row) or (candidates[0] if candidates and len(differing) > 1 else None)
    return "" if key is None else _add_tag(key, earlier, row)


def _add_tag(key: str, earlier: MessageRow, row: MessageRow) -> str:
    values = f"{shown(_values_of(earlier)[key])}, {shown(_values_of(row)[key])}"
    return f"add '{abbreviate(key)}' ({values}) to the option 'tags'"
