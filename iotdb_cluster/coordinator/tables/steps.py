"""Divides the changes of a table statement into steps, each of which a replica applies in a few milliseconds."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, TABLE_ATTRIBUTE_BYTES_MAX
from iotdb_cluster.coordinator.schema.changes import PATTERNS_PER_DELETE
from iotdb_cluster.coordinator.tables.attributes import ENTRY_BYTES, VALUE_BYTES, attributes_too_large
from iotdb_cluster.data.entries import DeleteIntent, IntentKind
from iotdb_cluster.data.statement_steps import AttributeChanges
from iotdb_cluster.schema import PathPattern
from iotdb_cluster.tables.layout import ROW_MARKER

DEVICES_PER_DELETE = 500  # named devices per delete intent; each takes about 5 µs to apply
DEVICES_PER_SLICE = 256  # devices whose attributes are converted to Python objects at a time


def delete_steps(
    kind: IntentKind, patterns: Iterable[PathPattern], *times: Any, are_devices: bool = False
) -> Iterator[DeleteIntent]:
    """Yield the steps of a delete. If the patterns `are_devices`, each of them names one, and the steps are longer."""
    remaining = iter(patterns)
    while batch := tuple(islice(remaining, DEVICES_PER_DELETE if are_devices else PATTERNS_PER_DELETE)):
        yield DeleteIntent(kind, batch, *times)


def range_steps(ranges: Mapping[tuple[int, int], Sequence[PathPattern]], interval: int) -> Iterator[DeleteIntent]:
    """Yield the steps of a DELETE. `interval` is the length of a time partition."""
    for (low, high), patterns in ranges.items():
        first, last = low if low == INT64_MIN else low // interval, high if high == INT64_MAX else high // interval
        yield from delete_steps(IntentKind.RANGE, patterns, low, high, first, last)


def update_steps(devices: Sequence[str], old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[AttributeChanges]:
    """Yield the steps of an UPDATE. Raises CallerError if the attributes of a device would be too large.

    `old` has all attributes and `new` the assigned ones, by key, as Arrow arrays with one value per device.
    """
    step, size = AttributeChanges(ROW_MARKER, {}), 0
    for device, before, assigned in zip(devices, _rows(old, len(devices)), _rows(new, len(devices)), strict=True):
        changes = {key: (before[key], value) for key, value in assigned.items() if value != before[key]}
        if not changes:
            continue
        stored = "".join([key + value for key, value in (before | assigned).items() if value is not None])
        if len(stored.encode()) > TABLE_ATTRIBUTE_BYTES_MAX:
            raise attributes_too_large()
        step.devices[device] = changes
        size += len(device) + sum(VALUE_BYTES + len(a or "") + len(b or "") for a, b in changes.values())
        if size > ENTRY_BYTES:
            yield step
            step, size = AttributeChanges(ROW_MARKER, {}), 0
    if step.devices:
        yield step


def _rows(arrays: Mapping[str, Any], count: int) -> Iterator[dict[str, str | None]]:
    for start in range(0, count, DEVICES_PER_SLICE):
        columns = [array.slice(start, DEVICES_PER_SLICE).to_pylist() for array in arrays.values()]
        for values in zip(*columns, strict=True):
            yield dict(zip(arrays, values, strict=True))
