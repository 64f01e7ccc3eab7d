"""Converts the device and measurement names of a request's blocks to their internal form."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np

from iotdb_cluster.cluster.coordinator.write.routing import named_columns
from iotdb_cluster.common.columns import Block, Devices, Shape, device_numbers
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.data.cutting import Batch, Piece, RowsOf, take_columns, take_rows
from iotdb_cluster.rpc.caches import ComputedCache
from iotdb_cluster.rpc.row_order import group_rows
from iotdb_cluster.sql.request_names import Quoting, guess_quoting, parse_path, parse_shape

QUOTED_PATHS_BYTES_MAX = 64 * MIB  # enough for 200,000 devices whose paths have backquotes


def parse_device(text: str) -> str:
    """Return a device path in internal form. A malformed one stays as it is, and fails only the rows that name it."""
    return _quoted_paths[text] if "`" in text else text


def _parse_quoted(text: str) -> str:
    try:
        return parse_path(text)
    except CallerError:
        return text


_quoted_paths = ComputedCache(_parse_quoted, lambda text: 2 * len(text) + 200, QUOTED_PATHS_BYTES_MAX)


def parse_blocks(blocks: Sequence[Block], *, current: bool) -> Batch:
    """Return the blocks with their names in internal form. `modern` is true for 1.0+ clients. Raises CallerError."""
    batch: Batch = []
    for origin, block in enumerate(blocks):
        devices, quoting = block.devices, Quoting.REQUIRED if current else Quoting.LEGACY
        if b"`" in devices.joined:
            if not current and len(devices.names) == 1:
                quoting = guess_quoting(block.device)
            devices = Devices(list(map(_quoted_paths.__getitem__, devices.names)), devices.index)
        shape = _common_shape(block, quoting)
        if shape is None:
            batch += [Piece(part, origin, rows) for rows, part in _split(block, devices, current)]
        elif devices is block.devices and shape is block.shape:
            batch.append(Piece(block, origin))
        else:
            batch.append(Piece(replace(block, devices=devices, shape=shape), origin))
    return batch


def _common_shape(block: Block, quoting: Quoting) -> Shape | None:
    """Return the block's shape with parsed measurement names, or None if its rows must be parsed separately."""
    is_merged = block.named is not None
    try:
        shape = parse_shape(block.shape, quoting)
    except CallerError:
        if is_merged:
            return None
        raise
    if is_merged and shape is not block.shape and len(set(shape.measurements)) < len(shape):
        return None  # different rows spell one name in different ways
    devices = block.devices
    if quoting is Quoting.LEGACY and len(devices.names) > 1 and b"`" in devices.joined:
        return shape if shape == parse_shape(block.shape, Quoting.OPTIONAL) else None
    return shape


def _split(block: Block, devices: Devices, current: bool) -> Iterator[tuple[RowsOf, Block]]:
    """Split a block by measurement list and quoting style. Yield the row indexes and parsed block of each part."""
    names, numbers = device_numbers(block)
    quotings = [Quoting.REQUIRED] * 2 if current else [Quoting.LEGACY, Quoting.OPTIONAL]
    labels = np.array([not current and guess_quoting(name) is Quoting.OPTIONAL for name in names], np.int64)[numbers]
    lists = list(named_columns(block, np.arange(len(block))))
    for number, (_, rows) in enumerate(lists):
        labels[rows] += 2 * number
    block = replace(block, devices=devices)
    order, bounds = group_rows(labels, device_numbers(block)[1])
    for start, stop in bounds:
        number, quoting = divmod(int(labels[order[start]]), 2)
        part, columns = take_rows(block, order[start:stop]), lists[number][0]
        if columns is not None:
            part = replace(take_columns(part, columns), named=None)
        yield order[start:stop], replace(part, shape=parse_shape(part.shape, quotings[quoting]))
