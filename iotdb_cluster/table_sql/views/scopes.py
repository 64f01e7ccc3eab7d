"""Selects some groups of a materialized view, both among the devices of its source and among its own.

Labels are identified by their column ids in the source. A *key* joins the values of some labels in one string, in
which null is empty. Groups with equal keys are simply selected together.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise, product, repeat
from urllib.parse import unquote

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.common.columns import BoolArray
from iotdb_cluster.common.limits import PATH_CHARS_MAX
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.schema import split_path
from iotdb_cluster.tables.arrays import array_of, column_of
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.layout import STORAGE_NODES, tag_node
from iotdb_cluster.tables.views import node_value

SEPARATOR = "\0"
PARENT_DEVICES = 1_000  # the assumed number of devices below a selector that lacks the last tag


def keys_of(labels: Sequence[pa.Array]) -> pa.Array:
    """Return the key of each device, given its values of at least one label."""
    empty, separator = array_of(["", SEPARATOR], ClientType.STRING)
    texts = [item if item.type == empty.type and not item.null_count else pc.coalesce(item, empty) for item in labels]
    return texts[0] if len(texts) == 1 else pc.binary_join_element_wise(*texts, separator)


def _flags(array: pa.Array) -> BoolArray:
    return np.asarray(column_of(array).values)


def _is_among(keys: pa.Array, wanted: Collection[str]) -> BoolArray:
    return _flags(pc.is_in(keys, value_set=array_of(list(wanted), ClientType.STRING)))


def _projected(keys: Iterable[str], labels: Sequence[int], wanted: Sequence[int]) -> set[tuple[str, ...]]:
    positions = list(map(labels.index, wanted))
    return {tuple(map(key.split(SEPARATOR).__getitem__, positions)) for key in keys}


@dataclass(frozen=True, slots=True)
class LabelChoice:
    """A set of devices: those that have one of the listed `keys` for any of the combinations of labels."""

    keys: Mapping[tuple[int, ...], frozenset[str]]

    @classmethod
    def of(cls, labels: Sequence[int], values: Sequence[pa.Array]) -> LabelChoice:
        """Return the devices that have the values of any one row of these columns."""
        return cls({tuple(labels): frozenset(keys_of(values).unique().to_pylist())}) if labels else EVERYTHING

    @property
    def is_all(self) -> bool:
        return () in self.keys

    def __len__(self) -> int:
        return sum(map(len, self.keys.values()))

    def __or__(self, other: LabelChoice) -> LabelChoice:
        if self.is_all or other.is_all:
            return EVERYTHING
        shared = {labels: keys | other.keys[labels] for labels, keys in self.keys.items() if labels in other.keys}
        return LabelChoice({**self.keys, **other.keys, **shared})

    def renamed(self, new_labels: Mapping[int, int]) -> LabelChoice:
        """Return the same choice in terms of other labels. The values of a label without a new one no longer count."""
        choice = NOTHING
        for labels, keys in self.keys.items():
            kept = {new_labels[label]: label for label in labels if label in new_labels}
            if not kept or any(key.count(SEPARATOR) >= len(labels) for key in keys):
                return EVERYTHING
            projected = _projected(keys, labels, list(kept.values()))
            choice |= LabelChoice({tuple(kept): frozenset(map(SEPARATOR.join, projected))})
        return choice

    def by_some_labels(self, labels: Collection[int]) -> LabelChoice:
        """Return a choice that encloses this one, and tests only some labels."""
        return self.renamed({label: label for label in labels})

    def may_meet(self, other: LabelChoice) -> bool:
        """Return False only if no device can be in both sets."""
        for (labels, keys), (other_labels, other_keys) in product(self.keys.items(), other.keys.items()):
            shared = [label for label in labels if label in other_labels]
            if not _projected(keys, labels, shared).isdisjoint(_projected(other_keys, other_labels, shared)):
                return True
        return False

    def matches(self, values: Mapping[int, pa.Array], count: int) -> BoolArray:
        """Return which of `count` devices with these values of the labels are chosen."""
        is_chosen = np.full(count, self.is_all)
        for labels, keys in () if self.is_all else self.keys.items():
            is_chosen |= _is_among(keys_of([values[label] for label in labels]), keys)
        return is_chosen

    def values_of(self, label: int) -> set[str] | None:
        """Return the values that chosen devices can have for a label, or None if these are unknown or include null."""
        values = set()
        for labels, keys in self.keys.items():
            for key in keys:
                if label not in labels or len(parts := key.split(SEPARATOR)) != len(labels):
                    return None
                values.add(parts[labels.index(label)])
        return None if "" in values else values


EVERYTHING = LabelChoice({(): frozenset([""])})
NOTHING = LabelChoice({})


@dataclass(frozen=True, slots=True)
class GroupScope:
    """The `chosen` groups of a view whose keys are at least `first`, less than any `stop`, and not `excluded`.

    The `spared` groups are left out too.
    """

    chosen: LabelChoice = EVERYTHING
    first: str = ""
    stop: str | None = None
    excluded: frozenset[str] = frozenset()
    spared: LabelChoice = NOTHING

    @property
    def is_all(self) -> bool:
        return self.chosen.is_all and not self._tests_keys and not self.spared

    @property
    def _tests_keys(self) -> bool:
        return bool(self.first or self.stop is not None or self.excluded)

    def matches(self, values: Mapping[int, pa.Array], count: int) -> BoolArray:
        """Return which of `count` devices are in the scope. `values` has all labels that are keys, in their order."""
        is_inside = self.chosen.matches(values, count) & ~self.spared.matches(values, count)
        if self._tests_keys:
            keys = keys_of(list(values.values()))
            first, stop = array_of([self.first, self.stop], ClientType.STRING)
            is_inside &= _flags(pc.greater_equal(keys, first))
            if self.stop is not None:
                is_inside &= _flags(pc.less(keys, stop))
            if self.excluded:
                is_inside &= ~_is_among(keys, self.excluded)
        return is_inside

    def by_some_labels(self, labels: Collection[int]) -> GroupScope:
        """Return a scope that encloses this one, and tests only some of the labels that are keys."""
        return GroupScope(self.chosen.by_some_labels(labels))

    def may_overlap(self, other: GroupScope) -> bool:
        return (self.stop is None or other.first < self.stop) and (other.stop is None or self.first < other.stop)

    def divided(self, cuts: Sequence[str]) -> list[GroupScope]:
        """Divide the scope before each of these ascending keys. Neighboring keys are usually stored together."""
        bounds = pairwise([self.first, *cuts, self.stop])
        return [replace(self, first=first or "", stop=stop) for first, stop in bounds]


ALL_GROUPS = GroupScope()


class ViewLabels:
    """Translates the selectors of a view's trackers. `key_columns` is that of the view's `RollupPlan`."""

    def __init__(self, source: Table, view: Table, key_columns: Mapping[int, int]) -> None:
        self._source_tags = [tag.id for tag in source.tags]
        self._tree_prefix = None if source.view is None else split_path(source.view.prefix)
        self._view_path = split_path(view.storage_path)
        label_of = {view.columns[index].id: label for label, index in key_columns.items()}
        self._view_tags = [label_of.get(tag.id) for tag in view.tags]
        self.keys = tuple(key_columns)
        has_attribute_key = any(attribute.id in key_columns for attribute in source.attributes)
        self.groups_by_attributes = has_attribute_key and bool(source.tags) and source.tags[-1].id not in key_columns

    @classmethod
    def of_devices(cls, table: Table) -> ViewLabels:
        """Return a translator of the selectors of a table's own `devices`."""
        return cls(table, Table(table.database, table.name, ()), {})

    def groups_of(self, devices: LabelChoice) -> LabelChoice:
        """Return the groups that some devices of the source can belong to."""
        return devices.by_some_labels(self.keys)

    def selectors_of(self, devices: LabelChoice) -> set[str] | None:
        """Return selectors of the view's devices to which some devices of the source contribute, or None for all."""
        if (groups := self.groups_of(devices)).is_all:
            return None
        selectors = set()
        for labels, keys in groups.keys.items():
            for key in keys:
                nodes = dict[int | None, str](zip(labels, map(tag_node, key.split(SEPARATOR)), strict=True))
                selectors.add(".".join((*self._view_path, *(nodes.get(tag, "*") for tag in self._view_tags))))
        return selectors if all(len(selector) <= PATH_CHARS_MAX for selector in selectors) else None

    def groups(self, selectors: Iterable[str]) -> LabelChoice:
        """Return the groups that the selected devices of the source or of the view can belong to."""
        return self._choice(selectors, self.keys)

    def devices(self, selectors: Iterable[str]) -> LabelChoice:
        """Return the devices of the source that are selected, or that contribute to selected devices of the view."""
        return self._choice(selectors, self._source_tags)

    def group_selectors(self, values: Mapping[int, pa.Array]) -> set[str]:
        """Return selectors of the view's devices that have these values of all labels that are keys."""
        columns = [repeat("*") if tag is None else map(tag_node, values[tag].to_pylist()) for tag in self._view_tags]
        return {".".join((*self._view_path, *nodes)) for nodes in zip(*columns, strict=False)}

    def guess_devices(self, selectors: Collection[str]) -> int:
        """Estimate how many devices some selectors stand for, without listing them."""
        dots = len(self._tree_prefix or self._view_path) + len(self._source_tags) - 1
        are_parents = len(selectors) < PARENT_DEVICES and all(selector.count(".") < dots for selector in selectors)
        return len(selectors) * (PARENT_DEVICES if are_parents else 1)

    def selects_view(self, selectors: Iterable[str]) -> bool:
        """Return whether any of the selectors may be for devices of the view itself."""
        return ".".join(self._view_path) in "\n".join(selectors)

    def names_devices(self, choice: LabelChoice) -> bool:
        """Return whether each key is likely to choose a single device, because it includes the last tag."""
        return bool(self._source_tags) and all(self._source_tags[-1] in labels for labels in choice.keys)

    def _choice(self, selectors: Iterable[str], wanted: Sequence[int]) -> LabelChoice:
        keys: dict[tuple[int, ...], set[str]] = {}
        for selector in selectors:
            if (values := self._values(split_path(selector))) is None:
                continue
            if not (labels := tuple(filter(values.__contains__, wanted))):
                return EVERYTHING
            keys.setdefault(labels, set()).add(SEPARATOR.join(map(values.__getitem__, labels)))
        return LabelChoice({labels: frozenset(keys[labels]) for labels in sorted(keys)})

    def _values(self, nodes: tuple[str, ...]) -> dict[int | None, str] | None:
        """Return the labels that a selector determines, or None if it lies in another part of the tree."""
        is_own = nodes[:STORAGE_NODES] == self._view_path
        if is_own or self._tree_prefix is None:
            pairs = zip(self._view_tags if is_own else self._source_tags, nodes[STORAGE_NODES:], strict=False)
            return {label: unquote(node[1:]) for label, node in pairs if node != "*"}
        if any(node not in ("*", expected) for node, expected in zip(nodes, self._tree_prefix, strict=False)):
            return None
        levels = zip(self._source_tags, nodes[len(self._tree_prefix) :], strict=False)
        return {label: node_value(node) for label, node in levels if node != "*"}
