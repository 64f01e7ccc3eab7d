"""The schema requests about the devices of a table. Each response has the version of the schema that it describes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from iotdb_cluster.cluster.transport.messages import SchemaQuestion
from iotdb_cluster.schema import SchemaView
from iotdb_cluster.tables.layout import ROW_MARKER

DEVICES_PER_STRING = 10_000  # splitting one holds the GIL for a millisecond
DEVICES_INLINE_MAX = 5_000  # below the requested paths, if they are listed on the event loop
PATHS_INLINE_MAX = 50
COMPARED_INLINE_CHARS = 20_000


def joined_lines(devices: list[str]) -> list[str]:
    """Return strings with one device per line."""
    starts = range(0, len(devices), DEVICES_PER_STRING)
    return ["\n".join(devices[start : start + DEVICES_PER_STRING]) for start in starts]


def _devices(tree: SchemaView, version: str, asked: SchemaQuestion) -> Any:
    """List the devices at or below `patterns`, as `TableListing.of` reads them; None if `key` is still the version."""
    if asked.key == version:
        return None
    devices, numbers, attributes = tree.attributes_below(asked.patterns, ROW_MARKER)
    return version, joined_lines(devices), numbers if len(attributes) > 1 else [], attributes


def _changed_devices(tree: SchemaView, version: str, asked: SchemaQuestion) -> Any:
    """Name the devices whose attributes differ from `key`, the JSON of `SetAttributes.values`."""
    changed, oversized = tree.changed_attributes(ROW_MARKER, msgspec.json.decode(asked.key))
    return version, [*changed, *oversized]


TABLE_QUESTIONS: dict[str, Callable[[SchemaView, str, SchemaQuestion], Any]] = {
    "table devices": _devices,
    "table attributes": _changed_devices,
}


def is_quick_for_table(tree: SchemaView, version: str, asked: SchemaQuestion) -> bool:
    """Return whether the request may run on the event loop."""
    if asked.question == "table attributes":
        return len(asked.key) <= COMPARED_INLINE_CHARS
    if asked.key == version:
        return True
    return len(asked.patterns) <= PATHS_INLINE_MAX and tree.devices_below_max(asked.patterns) <= DEVICES_INLINE_MAX
