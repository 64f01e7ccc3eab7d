"""The comments of the fields that MQTT rules add. They name the device, and record which values the field takes."""

from __future__ import annotations

import json
import re

from msgspec import structs

from iotdb_cluster.tables.catalog import TableColumn

ORIGIN_PREFIX = "added by MQTT"
_WRITTEN_PREFIX = "written by MQTT"  # of a column that no rule has added
_KEY_NOTE = re.compile(r' \((?:first )?key ("(?>[^"\\]|\\.)*+")\)\Z')  # directly after the device
# Notes that can follow the key, in this order. They are stored, and 0.6.0 expects `TEXT_ONLY` at the end.
MISFITS_ONLY = " (misfits only)"  # a field with a suffix; without this note, it takes all values of its type
FROM_TEXT = " (from text)"  # a DOUBLE field whose first value was quoted, so that it may hold codes
TEXT_ONLY = " (text only)"  # text fields without this note also take quoted numbers


def key_note(key: str, label: str = "key") -> str:
    """Return the note that records how the payload spells a field's name."""
    return f" ({label} {json.dumps(key, ensure_ascii=False)})"


def _without_type_notes(column: TableColumn) -> str:
    return (column.comment or "").removesuffix(TEXT_ONLY).removesuffix(FROM_TEXT).removesuffix(MISFITS_ONLY)


def origin_of(column: TableColumn) -> str:
    """Return a column's comment without its notes."""
    return _KEY_NOTE.sub("", _without_type_notes(column))


def has_key(column: TableColumn, key: str) -> bool:
    """Return whether a field was added for a key with exactly this spelling."""
    return _without_type_notes(column).endswith(key_note(key))


def has_key_in_other_case(column: TableColumn, key: str) -> bool:
    """Return whether a field was added for a key that differs from this one only in case."""
    return _without_type_notes(column).lower().endswith(key_note(key).lower()) and not has_key(column, key)


def had_first_key_in_other_case(column: TableColumn, key: str) -> bool:
    """Return whether a column that was not added for a key has taken one that differs from this one only in case."""
    comment = _without_type_notes(column)
    note = key_note(key, "first key")
    return comment.lower().endswith(note.lower()) and not comment.endswith(note)


def comment_with_first_key(column: TableColumn, key: str) -> str | None:
    """Return the comment that records a column's first key, or None if it has a key or a user's comment."""
    if column.comment is None:
        return _WRITTEN_PREFIX + key_note(key, "first key")
    origin = _without_type_notes(column)
    if not is_added_by_rule(column) or _KEY_NOTE.search(origin):
        return None
    return origin + key_note(key, "first key") + column.comment.removeprefix(origin)


def is_added_by_rule(column: TableColumn) -> bool:
    return (column.comment or "").startswith(ORIGIN_PREFIX)


def without_origin(column: TableColumn) -> TableColumn:
    """Return a column whose comment does not name the device that added it."""
    if not is_added_by_rule(column):
        return column
    return structs.replace(column, comment=ORIGIN_PREFIX + (column.comment or "").removeprefix(origin_of(column)))


def has_note(column: TableColumn, note: str) -> bool:
    return note in (column.comment or "").removeprefix(_without_type_notes(column))
