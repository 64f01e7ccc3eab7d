"""The comments of the fields that MQTT rules add. They name the device, and record which values the field takes."""

from __future__ import annotations

from msgspec import structs

from iotdb_cluster.tables.catalog import TableColumn

ORIGIN_PREFIX = "added by MQTT"
# Notes that can follow the device, in this order. They are stored, and 0.6.0 expects `TEXT_ONLY` at the end.
MISFITS_ONLY = " (misfits only)"  # a field with a suffix; without this note, it takes all values of its type
FROM_TEXT = " (from text)"  # a DOUBLE field whose first value was quoted, so that it may hold codes
TEXT_ONLY = " (text only)"  # text fields without this note also take quoted numbers


def origin_of(column: TableColumn) -> str:
    """Return a column's comment without its notes."""
    return (column.comment or "").removesuffix(TEXT_ONLY).removesuffix(FROM_TEXT).removesuffix(MISFITS_ONLY)


def is_added_by_rule(column: TableColumn) -> bool:
    return (column.comment or "").startswith(ORIGIN_PREFIX)


def without_origin(column: TableColumn) -> TableColumn:
    """Return a column whose comment does not name the device that added it."""
    if not is_added_by_rule(column):
        return column
    return structs.replace(column, comment=ORIGIN_PREFIX + (column.comment or "").removeprefix(origin_of(column)))


def has_note(column: TableColumn, note: str) -> bool:
    return note in (column.comment or "").removeprefix(origin_of(column))
