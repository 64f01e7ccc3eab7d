"""The schema requests about the devices of a table. Each response has the version of the schema that it describes."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from itertools import accumulate
from typing import Any

import msgspec

from iotdb_cluster.cluster.transport.messages import SchemaQuestion
from iotdb_cluster.schema import Memo, SchemaView
from iotdb_cluster.schema.facts import Pairs
from iotdb_cluster.schema.measurement_sets import LabelSet
from iotdb_cluster.tables.layout import ROW_MARKER

DEVICES_PER_STRING = 10_000  # splitting one holds the GIL for a millisecond
DEVICES_INLINE_MAX = 5_000  # below the requested paths, if they are listed on the event loop
PATHS_INLINE_MAX = 50
COMPARED_INLINE_CHARS = 20_000


def joined_lines(devices: list[str]) -> list[str]:
    """Return strings with one device per line."""
    starts = range(0, len(devices), DEVICES_PER_STRING)
    return ["\n".join(devices[start : start + DEVICES_PER_STRING]) for start in starts]


def _count_over_limit(tree: SchemaView, asked: SchemaQuestion) -> int:
    """Return an upper bound of the number of devices if it reaches `level`, otherwise 0."""
    count = tree.devices_below_max(asked.patterns) if asked.level else 0
    return count if count >= asked.level else 0


def _devices(tree: SchemaView, version: str, asked: SchemaQuestion) -> Any:
    """List the devices at or below `patterns`, as `TableListing.of` reads them; None if `key` is still the version.

    The list starts after the device `pattern` of the first path, and ends after about `limit` characters. Nodes below
    the lifecycle level neither send nor honour these fields and `level`.
    """
    if count := _count_over_limit(tree, asked):
        return count
    if asked.key == version:
        return None
    devices, labels, chars = list[str](), list[LabelSet](), 0
    for index, prefix in enumerate(asked.patterns):
        for page in tree.pages_below(prefix, "" if index else asked.pattern):
            devices += page.paths
            labels += page.labels
            chars += sum(map(len, page.paths)) + sum(map(_attribute_chars, set(page.labels)))
            if asked.limit is not None and chars >= asked.limit:
                return version, joined_lines(devices), *_numbered(labels), index
    return version, joined_lines(devices), *_numbered(labels)


def _named_devices(tree: SchemaView, version: str, asked: SchemaQuestion) -> Any:
    """As `_devices`, for as many of the devices `patterns` as have about `limit` characters of attributes."""
    labels = list(map(tree.labels, asked.patterns))
    count = bisect_left(list(accumulate(map(Memo(_attribute_chars).__getitem__, labels))), asked.limit or 0) + 1
    return version, joined_lines(list(asked.patterns[:count])), *_numbered(labels[:count])


def _attributes(labels: LabelSet) -> Pairs:
    return labels.items.get(ROW_MARKER, ((), ()))[1]


def _attribute_chars(labels: LabelSet) -> int:
    return sum([len(value) for _, value in _attributes(labels)])


def _numbered(labels: list[LabelSet]) -> tuple[list[int], list[Pairs]]:
    """Return the number of each device's attributes, or nothing if all are 0, and the distinct attributes."""
    distinct: Memo[Pairs, int] = Memo(lambda _: len(distinct))
    number_of: Memo[LabelSet, int] = Memo(lambda own: distinct[_attributes(own)])
    numbers = list(map(number_of.__getitem__, labels))
    return numbers if len(distinct) > 1 else [], list(distinct)


def _changed_devices(tree: SchemaView, version: str, asked: SchemaQuestion) -> Any:
    """Name the devices whose attributes differ from `key`, the JSON of `SetAttributes.values`."""
    changed, oversized = tree.changed_attributes(ROW_MARKER, msgspec.json.decode(asked.key))
    return version, [*changed, *oversized]


TABLE_QUESTIONS: dict[str, Callable[[SchemaView, str, SchemaQuestion], Any]] = {
    "table devices": _devices,
    "named table devices": _named_devices,
    "table attributes": _changed_devices,
}


def is_quick_for_table(tree: SchemaView, version: str, asked: SchemaQuestion) -> bool:
    """Return whether the request may run on the event loop."""
    if asked.question == "table attributes":
        return len(asked.key) <= COMPARED_INLINE_CHARS
    if len(asked.patterns) > PATHS_INLINE_MAX:
        return False
    if asked.key == version or _count_over_limit(tree, asked):
        return True
    return tree.devices_below_max(asked.patterns) <= DEVICES_INLINE_MAX
