"""Converts the device and measurement names of a request's blocks to their internal form."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np

from iotdb_cluster.common.blocks import Block, Devices, Shape, device_numbers
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.coordinator.write.block_resolver import named_columns
from iotdb_cluster.data.splitting import Batch, BlockPiece, RowSelection, take_columns, take_rows
from iotdb_cluster.rpc.ingest.caches import ComputedCache
from iotdb_cluster.rpc.ingest.row_order import group_rows
from iotdb_cluster.sql.request_names import NameQuoting, guess_quoting, parse_path, parse_shape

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


def parse_blocks(blocks: Sequence[Block], *, modern: bool) -> Batch:
    """Return the blocks with their names in internal form. `modern` is true for 1.0+ clients. Raises CallerError."""
    batch: Batch = []
    for origin, block in enumerate(blocks):
        devices, quoting = block.devices, NameQuoting.REQUIRED if modern else NameQuoting.LEGACY
        if b"`" in devices.joined:
            if not modern and len(devices.names) == 1:
                quoting = guess_quoting(block.device)
            devices = Devices(list(map(_quoted_paths.__getitem__, devices.names)), devices.index)
        shape = _common_shape(block, quoting)
        if shape is None:
            batch += [BlockPiece(part, origin, rows) for rows, part in _split(block, devices, modern)]
        elif devices is block.devices and shape is block.shape:
            batch.append(BlockPiece(block, origin))
        else:
            batch.append(BlockPiece(replace(block, devices=devices, shape=shape), origin))
    return batch


def _common_shape(block: Block, quoting: NameQuoting) -> Shape | None:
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
    if quoting is NameQuoting.LEGACY and len(devices.names) > 1 and b"`" in devices.joined:
        return shape if shape == parse_shape(block.shape, NameQuoting.OPTIONAL) else None
    return shape


def _split(block: Block, devices: Devices, modern: bool) -> Iterator[tuple[RowSelection, Block]]:
    """Split a block by measurement list and quoting style. Yield the row indexes and parsed block of each part."""
    names, numbers = device_numbers(block)
    quotings = [NameQuoting.REQUIRED] * 2 if modern else [NameQuoting.LEGACY, NameQuoting.OPTIONAL]
    labels = np.array([not modern and guess_quoting(name) is NameQuoting.OPTIONAL for name in names], np.int64)[numbers]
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
