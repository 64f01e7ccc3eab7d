"""Reads the points of shards that a deletion would hide, without using the schema."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import compress, repeat

import numpy as np

from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.columns import BoolArray, Column, pick
from iotdb_cluster.storage.read.inventory import Inventory, InventoryGroup
from iotdb_cluster.storage.read.piece_tablets import (
    as_tablets,
    combine_small,
    keep_rows,
    select_cells,
    written_together,
)
from iotdb_cluster.storage.read.sources import ScanPiece
from iotdb_cluster.storage.shards.snapshot import SnapshotReader
from iotdb_cluster.storage.tombstones import Tombstone


def selected_tablets(readers: Sequence[SnapshotReader], selection: Tombstone) -> Iterator[Tablet]:
    """Yield the live points that a tombstone selects, whatever its position. `readers` ascend in time.

    Raises CorruptData.
    """
    inventory = Inventory(readers, (selection.devices or None) if selection.rows is None else selection.rows.devices)
    for group in inventory.groups(None if selection.devices else _may_match(inventory.names, selection)):
        group, covered = _covered_series(inventory.names, group, selection)
        if not group.keys:
            continue
        for piece in combine_small(inventory.scan(group, low=selection.low, high=selection.high)):
            devices = group.positions.searchsorted(piece.positions)
            columns = [_only(column, mask[devices], piece) for column, mask in zip(piece.columns, covered, strict=True)]
            selected = keep_rows(piece, columns, _selected_rows(piece, selection))
            filled = [index for index, column in enumerate(selected.columns) if column and column.value_count]
            for indexes in written_together(group.keys, filled):
                part = select_cells(selected, np.ones(len(selected.positions), np.bool_), indexes)
                yield from as_tablets(inventory.names, [group.keys[index] for index in indexes], part)


def _may_match(devices: Sequence[str], selection: Tombstone) -> BoolArray:
    """Return a mask of the devices that the literal start of a pattern does not rule out."""
    prefixes = tuple({prefix.rpartition(".")[0].partition('"')[0] for prefix in selection.prefixes})
    return np.fromiter(map(str.startswith, devices, repeat(prefixes)), np.bool_, len(devices))


def _covered_series(
    devices: Sequence[str], group: InventoryGroup, selection: Tombstone
) -> tuple[InventoryGroup, list[BoolArray]]:
    """Narrow a group to the series and devices that match. Also return for each series the devices in which it does."""
    names = pick(devices, group.positions)
    keys = [key for key in group.keys if selection.may_cover(key[0])]
    if selection.pattern is None:
        return group, [np.ones(len(names), np.bool_)] * len(keys)
    masks = [selection.covers_each(names, name) for name, _ in keys]
    is_used = [bool(mask.any()) for mask in masks]
    is_needed = np.logical_or.reduce([np.zeros(len(names), np.bool_), *masks])
    narrowed = InventoryGroup(list(compress(keys, is_used)), group.positions[is_needed], group.located, group.density)
    return narrowed, [mask[is_needed] for mask in compress(masks, is_used)]


def _only(column: Column | None, devices: BoolArray, piece: ScanPiece) -> Column | None:
    return column if column is None or devices.all() else column.masked(devices.repeat(piece.counts))


def _selected_rows(piece: ScanPiece, selection: Tombstone) -> BoolArray:
    if selection.rows is None:
        return np.ones(len(piece.times), np.bool_)
    return selection.rows.contains(piece.positions.repeat(piece.counts), piece.times)
