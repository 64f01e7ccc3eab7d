"""Converts the blocks that an edge has recently written to the rows that its link sends."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain

import numpy as np

from iotdb_cluster.common.blocks import Block, Devices, RowBlock, Shape, Tablet
from iotdb_cluster.common.columns import Column, Int64Array, factorize, native
from iotdb_cluster.common.sparse_columns import SparseColumn, join_columns
from iotdb_cluster.links.rows import LinkRows, TableMapping, as_field, collect_rows
from iotdb_cluster.tables.layout import field_id, measurement_name


class OutdatedBlocks(Exception):
    """Raised for blocks that were written with another version of their table. Their rows must be read from it."""


def rows_of_blocks(mapping: TableMapping, blocks: Sequence[Block], since: int) -> LinkRows | None:
    """Return the rows of some blocks from the local time `since` on, or None if there are none. Later values win.

    Raises OutdatedBlocks if they have a field in another type than the mapping, or a field or tag that is newer.
    """
    if not blocks:
        return None
    tablets, positions = zip(*_tablets(blocks), strict=True)
    times = np.concatenate([tablet.times for tablet in tablets], dtype=np.int64)
    arrivals = np.argsort(np.concatenate(positions), kind="stable")
    arrivals = arrivals[times[arrivals] >= since]
    if not len(arrivals):
        return None
    names, devices = _devices(tablets)
    if mapping.has_later_tags(names).any():
        raise OutdatedBlocks(f"a tag was added to '{mapping.table.full_name}'")
    rows = collect_rows(names, devices, times, _fields(mapping, tablets, len(times)), arrivals)
    converted = {
        name: mapping.center_values(name, rows.fields[name])
        for name in sorted(mapping.converted_fields & rows.fields.keys())
    }
    return LinkRows(rows.names, rows.counts, mapping.center_times(rows.times), {**rows.fields, **converted})


def _tablets(blocks: Sequence[Block]) -> Iterator[tuple[Tablet, Int64Array]]:
    """Yield tablets with the rows of all blocks, and the position of each row's block. Packed rows are joined first."""
    packed: dict[Shape, list[tuple[int, RowBlock]]] = {}
    for position, block in enumerate(blocks):
        if isinstance(block, RowBlock):
            packed.setdefault(block.shape, []).append((position, block))
        else:
            yield block, np.full(len(block), position)
    for shape, members in packed.items():
        positions, parts = zip(*members, strict=True)
        counts = list(map(len, parts))
        devices = parts[0].devices
        if len(parts) > 1:
            devices = Devices([*chain.from_iterable(map(Devices.of_rows, [part.devices for part in parts], counts))])
        rows = b"".join([part.packed for part in parts])
        strings = b"".join([part.strings for part in parts])
        joined = RowBlock(devices, shape, rows, strings, any(part.nullable for part in parts))
        yield joined.to_tablet(), np.repeat(positions, counts)


def _devices(tablets: Sequence[Tablet]) -> tuple[list[str], Int64Array]:
    """Return the distinct devices of some tablets, and the position of each row's device among them."""
    names, numbers = factorize([*chain.from_iterable(tablet.devices.names for tablet in tablets)])
    by_row = []
    end = 0
    for tablet in tablets:
        start = end
        end += len(tablet.devices.names)
        by_row.append(tablet.devices.per_row(numbers[start:end], len(tablet)))
    return names, np.concatenate(by_row)


def _fields(mapping: TableMapping, tablets: Sequence[Tablet], count: int) -> dict[str, Column]:
    """Concatenate the linked fields of tablets that have `count` rows in all."""
    parts: dict[str, list[tuple[int, Column]]] = {}
    first = 0
    for tablet in tablets:
        for series, column in zip(tablet.shape.measurements, tablet.columns, strict=True):
            parts.setdefault(series, []).append((first, column))
        first += len(tablet)
    fields = {}
    for name, definition in mapping.fields.items():
        if pieces := parts.pop(measurement_name(definition), None):
            column = pieces[0][1]
            is_ready = (
                isinstance(column, SparseColumn) and column.count == count and native(column.cells) is column.cells
            )
            fields[name] = as_field(column if is_ready else join_columns(count, pieces))
    linked = {definition.id for definition in mapping.fields.values()}
    for number in map(field_id, parts):
        if number is not None and (number in linked or number >= mapping.table.next_column_id):
            raise OutdatedBlocks(f"a field of '{mapping.table.full_name}' was added or widened")
    return fields
