"""Finds the center's cells that the statements of an edge have selected, and limits a repair's removals to them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Int64Array, offsets_of
from iotdb_cluster.common.cutoffs import Cutoffs, TagPath
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.time_ranges import Intervals
from iotdb_cluster.links.differences import CellMask, Differences, compare, has_partner
from iotdb_cluster.links.messages import Repair, Scope, SelectedRange
from iotdb_cluster.links.page_values import PAGE_BYTES_MAX, malformed
from iotdb_cluster.links.pages import OutdatedColumns, RowDecoder, decoded_bytes
from iotdb_cluster.links.rows import LinkRows, TableMapping, values_of
from iotdb_cluster.tables.views import is_unquoted


class ScopedDifferences(NamedTuple):
    """The changes that a repair may make, and the selected rows that a horizon protects."""

    allowed: Differences
    is_unproven: bool  # some surplus rows are only known to be in the times of a delete
    protected_rows: int = 0
    protected_times: Intervals = ()


class _DeviceIndex:
    """Looks up the devices of one or more rows by their tags."""

    def __init__(self, mapping: TableMapping, rows: LinkRows) -> None:
        self._rows = rows
        self._starts = offsets_of(rows.counts)
        self._tags = {
            name: [
                text.decode() if is_set else None for text, is_set in zip(tag.values.tolist(), tag.mask(), strict=True)
            ]
            for name, tag in mapping.tags_of(rows.names).items()
        }
        self._indexed: tuple[str, ...] | None = None
        self._by_values: dict[TagPath, list[int]] = {}

    def values(self, tags: Sequence[str]) -> list[TagPath]:
        """Return the values of some tags for each device."""
        return list(zip(*map(self._tags.__getitem__, tags), strict=True)) or [()] * self._rows.device_count

    def rows_in(self, selected: SelectedRange) -> Int64Array:
        """Return the positions of the selected rows. Consecutive calls with the same tags share an index."""
        if selected.tags != self._indexed:
            self._indexed = selected.tags
            self._by_values = {}
            for device, values in enumerate(self.values(selected.tags)):
                self._by_values.setdefault(values, []).append(device)
        devices = [device for values in set(selected.values) for device in self._by_values.get(values, ())]
        for name, prefix in selected.prefixes:
            devices = [device for device in devices if _has_prefix(self._tags[name][device], prefix)]
        counts = self._rows.counts[devices]
        rows: Int64Array = (self._starts[devices] - offsets_of(counts)[:-1]).repeat(counts) + np.arange(counts.sum())
        times = self._rows.times[rows]
        return rows[(times >= selected.low) & (times <= selected.high)]


def _has_prefix(value: str | None, prefix: str) -> bool:
    """Match as the tree does, where `d*` selects no quoted node."""
    return value is not None and (not prefix or (value.startswith(prefix) and is_unquoted(value)))


def _named_tags(scope: Scope) -> Iterator[str]:
    yield from scope.cutoff_tags
    for selected in scope.ranges:
        yield from selected.tags
        yield from (name for name, _ in selected.prefixes)


def _unexpired(devices: _DeviceIndex, rows: LinkRows, scope: Scope) -> BoolArray:
    tags = scope.cutoff_tags
    cutoffs = Cutoffs(dict(scope.cutoffs)).of_groups(range(len(tags)), devices.values(tags))
    return rows.times >= np.array(cutoffs, np.int64).repeat(rows.counts)


def undeclared_fields(mapping: TableMapping) -> TableMapping | None:
    """Return a mapping for the fields of the center's table that a site does not send, or None if it sends all."""
    sent = {field.id for field in mapping.fields.values()}
    # No declared name has an upper-case letter.
    fields = {f"F{field.id}": field for field in mapping.table.fields if field.id not in sent}
    tags = {name: mapping.columns[name] for name in mapping.tag_positions}
    types = {name: field.type for name, field in fields.items()}
    return replace(mapping, columns=tags | fields, types=types) if fields else None


def _emptied_rows(stored: LinkRows, undeclared: LinkRows, mask: CellMask) -> BoolArray:
    """Return a mask of the rows that have selected values, and no others."""
    has_selected = np.zeros(len(stored), np.bool_)
    has_undeclared = np.zeros(len(undeclared), np.bool_)
    for column in undeclared.fields.values():
        has_undeclared[values_of(column)[0]] = True
    has_others = has_partner(stored, undeclared.take(has_undeclared))
    for name, column in stored.fields.items():
        rows, _ = values_of(column)
        is_selected = mask.of_values(name)
        has_selected[rows[is_selected]] = True
        has_others[rows[~is_selected]] = True
    return has_selected & ~has_others


def scoped_differences(
    mapping: TableMapping,
    wanted: LinkRows | None,
    stored: LinkRows,
    undeclared: LinkRows,
    request: Repair,
    horizon: int,
) -> ScopedDifferences:
    """Compare the rows of a repair with the `stored` ones. Raises CallerError if its scope is invalid.

    `undeclared` has the other fields of the stored rows, if the scope `drops_empty_rows`.
    """
    scope = request.scope
    overwrites_from = INT64_MIN if request.overwrites else horizon
    first = INT64_MAX if request.complete_from is None else request.complete_from
    # Without a scope, nothing proves that a statement has selected the surplus rows.
    if scope is None or not len(stored):
        differences = compare(mapping, wanted, stored, overwrites_from, max(horizon, first))
        return ScopedDifferences(differences, is_unproven=differences.surplus_rows > 0)

    # The scope is untrusted, so its tags and its total size are checked before any of it is used.
    if not mapping.tag_positions.keys() >= set(_named_tags(scope)):
        raise OutdatedColumns(mapping.table.full_name)
    if sum(decoded_bytes(listed.page) for listed in scope.rows) > PAGE_BYTES_MAX:
        raise malformed("it selects too many rows")

    # Rows that may have expired at the edge are never selected, because their absence there is not a delete. Ranges are
    # sorted so that those with the same tags share an index.
    devices = _DeviceIndex(mapping, stored)
    is_unexpired = _unexpired(devices, stored, scope)
    mask = CellMask(stored)
    for selected in sorted(scope.ranges, key=lambda item: item.tags):
        rows = devices.rows_in(selected)
        mask.add(selected.columns, rows[is_unexpired[rows]])
    for listed in scope.rows:
        keys = RowDecoder().decode(mapping, listed.page, stored.of_attributes)
        mask.add(listed.columns, np.flatnonzero(has_partner(stored, keys) & is_unexpired))
    if scope.drops_empty_rows:
        mask.rows |= _emptied_rows(stored, undeclared, mask)

    # The first comparison has only the cells that statements are known to have selected. Whatever the second one adds
    # is unproven, and needs an administrator's approval.
    proven = differences = compare(mapping, wanted, stored, overwrites_from, first, mask)
    if scope.unspecified:
        for low, high in scope.unspecified:
            mask.rows |= (stored.times >= low) & (stored.times <= high) & is_unexpired
        differences = compare(mapping, wanted, stored, overwrites_from, first, mask)

    # The horizon is applied to removals only now, so that the rows that it protects can be reported to the edge.
    horizon = max(horizon, scope.horizon)
    allowed = differences.removing_from(horizon)
    times = np.concatenate([differences.cleared.times, differences.removed.times])
    protected = times[times < horizon]
    span = ((int(protected.min()), int(protected.max())),) if len(protected) else ()
    is_unproven = allowed.removal_counts != proven.removing_from(horizon).removal_counts
    return ScopedDifferences(allowed, is_unproven, len(protected), span)
