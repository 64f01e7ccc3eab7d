"""The schema reads about the devices of a table. Each result has the version of the schema that it describes."""

# ruff: noqa: ARG002 - overriding methods keep the signatures of `SchemaRead`

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping
from itertools import accumulate
from typing import Any

from iotdb_cluster.common.cache import Memo
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.query.metadata.schema_reads import SchemaRead
from iotdb_cluster.query.metadata.table_listing import join_lines
from iotdb_cluster.schema import SchemaView
from iotdb_cluster.schema.measurement_sets import LabelSet
from iotdb_cluster.schema.series_declaration import Pairs
from iotdb_cluster.tables.layout import ROW_MARKER

# Devices below the requested paths that may be listed on the event loop.
DEVICES_INLINE_MAX = tunable(5_000, tests=(2,))
PATHS_INLINE_MAX = 50
COMPARED_INLINE_MAX = 500  # attribute values


class TableDevices(SchemaRead[list[Any] | int | None], frozen=True):
    """Lists the devices at or below the paths for `TableListing.of`. Returns None if the version is still `cached`.

    The list starts after the device `after` of the first path, and ends after about `chars_max` characters. If there
    may be `counted_from` or more devices, and that is not 0, the result is an upper bound of their number. Since
    cluster level 12, only the devices are listed whose `tags`, by position, have one of these path nodes.
    """

    paths: tuple[str, ...]
    cached: str = ""
    after: str = ""
    chars_max: int | None = None
    counted_from: int = 0
    tags: tuple[tuple[int, tuple[str, ...]], ...] = ()

    def _count_over_limit(self, tree: SchemaView) -> int:
        count = tree.devices_below_max(self.paths) if self.counted_from else 0
        return count if count >= self.counted_from else 0

    def is_quick(self, tree: SchemaView, version: str) -> bool:
        if len(self.paths) > PATHS_INLINE_MAX:
            return False
        if self.cached == version or self._count_over_limit(tree):
            return True
        return tree.prepare_search(self.paths, dict(self.tags)) <= DEVICES_INLINE_MAX

    def run(self, tree: SchemaView, version: str) -> list[Any] | int | None:
        if count := self._count_over_limit(tree):
            return count
        if self.cached == version:
            return None
        devices, labels, chars = list[str](), list[LabelSet](), 0
        for index, page in tree.search_devices(self.paths, dict(self.tags), self.after):
            devices += page.paths
            labels += page.labels
            chars += sum(map(len, page.paths)) + sum(map(_attribute_chars, set(page.labels)))
            if self.chars_max is not None and chars >= self.chars_max:
                return [version, join_lines(devices), *_deduplicate_attributes(labels), index]
        return [version, join_lines(devices), *_deduplicate_attributes(labels)]


class NamedTableDevices(SchemaRead[list[Any]], frozen=True):
    """A schema read of the attributes of the named devices, which stops after about `chars_max` characters.

    The result has the same form as that of `TableDevices`.
    """

    devices: tuple[str, ...]
    chars_max: int

    def is_quick(self, tree: SchemaView, version: str) -> bool:
        return len(self.devices) <= PATHS_INLINE_MAX

    def run(self, tree: SchemaView, version: str) -> list[Any]:
        labels = list(map(tree.labels, self.devices))
        count = bisect_left(list(accumulate(map(Memo(_attribute_chars).__getitem__, labels))), self.chars_max) + 1
        return [version, join_lines(list(self.devices[:count])), *_deduplicate_attributes(labels[:count])]


class ChangedAttributes(SchemaRead[tuple[str, list[str]]], frozen=True):
    """Finds the devices whose attributes differ from `values`, which are those of a `SetAttributes` entry."""

    values: Mapping[str, Mapping[str, str | None]]

    def is_quick(self, tree: SchemaView, version: str) -> bool:
        return sum(map(len, self.values.values())) <= COMPARED_INLINE_MAX

    def run(self, tree: SchemaView, version: str) -> tuple[str, list[str]]:
        changed, oversized = tree.changed_attributes(ROW_MARKER, self.values)
        return version, [*changed, *oversized]


type TableSchemaRead = TableDevices | NamedTableDevices | ChangedAttributes


def attributes_in(labels: LabelSet) -> Pairs:
    return labels.items.get(ROW_MARKER, ((), ()))[1]


def _attribute_chars(labels: LabelSet) -> int:
    return sum([len(value) for _, value in attributes_in(labels)])


def _deduplicate_attributes(labels: list[LabelSet]) -> tuple[list[int], list[Pairs]]:
    """Deduplicate device attributes. Return each device's index (empty if all are equal) and the distinct ones."""
    if labels and labels.count(labels[0]) == len(labels):
        return [], [attributes_in(labels[0])]
    distinct: Memo[Pairs, int] = Memo(lambda _: len(distinct))
    number_of: Memo[LabelSet, int] = Memo(lambda label_set: distinct[attributes_in(label_set)])
    numbers = list(map(number_of.__getitem__, labels))
    return numbers if len(distinct) > 1 else [], list(distinct)
