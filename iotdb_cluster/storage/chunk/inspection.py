"""Describes the contents of a chunk file and checks its integrity, without modifying it."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise, starmap
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Array, Column, TextColumn
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.world import FileSystem, file_checksum
from iotdb_cluster.storage.chunk.caches import FileCache
from iotdb_cluster.storage.chunk.multi_device_reader import MultiDeviceGroup
from iotdb_cluster.storage.chunk.multi_device_statistics import column_totals
from iotdb_cluster.storage.chunk.page_filters import WORD_BYTES, filter_admits, probes_of
from iotdb_cluster.storage.chunk.reader import ChunkFile, RowGroup, text_presence
from iotdb_cluster.storage.codecs.ids import Codec
from iotdb_cluster.storage.disk.durable import open_file
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.statistics.blocks import BLOCK, block_statistics, from_bits
from iotdb_cluster.storage.types import NO_POSITION, FileInfo

SUM_TOLERANCE = 2.0**-70  # per value, relative to the largest


def describe_chunk_file(
    files: FileSystem, path: str, *, check: bool = False, blocks: bool = False
) -> Iterator[dict[str, Any]]:
    """Yield a record for a chunk file and for each of its groups, columns and pages, in file order.

    `blocks` adds the statistics blocks. With `check`, every page is decoded and compared with its stored times and
    statistics. Raises CorruptData if the file is corrupt, and SystemFault if it cannot be read.
    """
    with open_file(files, path) as raw:
        size, crc = raw.size(), file_checksum(raw)
    file = ChunkFile(
        files, FileInfo(path, path, size, crc, NO_POSITION, NO_POSITION, NO_POSITION, 0, 0), FileCache(64 * MIB)
    )
    try:
        devices = file.row_groups()
        multi_device_groups = file.multi_device_groups()
        groups = sorted((number, device) for device, numbers in devices.items() for number in numbers)
        yield {
            "what": "file",
            "path": path,
            "bytes": size,
            "crc32c": f"{crc:08x}",
            "version": file.index.version,
            "devices": len(devices) + (len(multi_device_groups[0].names) if multi_device_groups else 0),
            "row_groups": len(groups),
            "table_groups": len(multi_device_groups),
        }
        for number, device in groups:
            yield from _describe_row_group(file, file.group(number), device, check, blocks)
        for group in multi_device_groups:
            yield from _describe_multi_device_group(group, check, blocks)
        if check:
            yield {"what": "checked", "path": path}
    finally:
        file.close()


def _describe_row_group(
    file: ChunkFile, group: RowGroup, device: str, check: bool, blocks: bool
) -> Iterator[dict[str, Any]]:
    first, last = file.group_times(group.number)
    yield {
        "what": "row group",
        "number": group.number,
        "device": device,
        "rows": group.rows,
        "page_rows": group.rows_per_page,
        "first_time": first,
        "last_time": last,
        "first_write": group.low,
        "last_write": group.high,
        "columns": len(group.column_indexes),
    }
    for number, record in enumerate(group.time_pages):
        yield _describe_page("times", number, record)
    if check:
        _check_times(file, group, first, last)
    for (name, kind), column_index in group.column_indexes.items():
        index, stored = file.column(group, column_index), file.blocks(group, column_index)
        used = stored[stored["count"] > 0]
        yield {
            "what": "chunk",
            "measurement": name,
            "type": kind.name,
            "cells": int(used["count"].sum()),
            "bytes": sum(record[1] for record in (*index.pages, *index.bitmaps)),
            **_statistics(kind, used),
        }
        for number, (page, bitmap) in enumerate(zip(index.pages, index.bitmaps, strict=True)):
            yield _describe_page(name, number, page)
            if bitmap[1]:
                yield _describe_page(f"{name} (bitmap)", number, bitmap)
        if blocks:
            for number in range(len(stored)):
                block = stored[number : number + 1]
                if block["count"][0]:
                    yield {"what": "block", "of": name, "number": number, **_statistics(kind, block)}
        if check:
            _check_column(file, group, column_index, (name, kind))


def _describe_multi_device_group(group: MultiDeviceGroup, check: bool, blocks: bool) -> Iterator[dict[str, Any]]:
    head, names = group.head, group.names.names
    yield {
        "what": "table group",
        "number": group.number,
        "devices": len(group.devices),
        "first_device": names[group.devices[0]],
        "last_device": names[group.devices[-1]],
        "rows": head.page_starts[-1],
        "first_time": group.first_time,
        "last_time": group.last_time,
        "columns": len(head.columns),
        "device_totals": group.has_totals,
    }
    for page, record in enumerate(head.times.tolist()):
        yield _describe_page("times", page, record) | _page_bounds(group, None, page)
    for key, number in head.columns.items():
        name, size = key[0], int(head.values[number]["length"].sum() + head.bitmaps[number]["length"].sum())
        yield {"what": "chunk", "measurement": name, "type": key[1].name, "cells": group.cell_count(key), "bytes": size}
        for page, (values, bitmap) in enumerate(
            zip(head.values[number].tolist(), head.bitmaps[number].tolist(), strict=True)
        ):
            yield _describe_page(name, page, values) | (_page_bounds(group, key, page) if values[1] else {})
            if bitmap[1]:
                yield _describe_page(f"{name} (bitmap)", page, bitmap)
        totals = group.totals(key) if blocks and group.has_totals else np.zeros(0, BLOCK)
        for index in np.flatnonzero(totals["count"]).tolist():
            description = {"what": "block", "of": name, "number": index, "device": names[group.devices[index]]}
            yield description | _statistics(key[1], totals[index : index + 1])
    if check:
        _check_multi_device_group(group)


def _page_bounds(group: MultiDeviceGroup, key: SeriesKey | None, page: int) -> dict[str, Any]:
    """Return the stored bounds of a page of values, or of times if `key` is None."""
    stored = group.head.statistics
    bounds = None if stored is None else stored.time_bounds if key is None else stored.value_bounds.get(key)
    return {} if bounds is None else {"min": bounds.item(0, page), "max": bounds.item(1, page)}


def _describe_page(column_name: str, number: int, record: tuple[int, ...]) -> dict[str, Any]:
    offset, length, crc, count, codec, version, filter_words = record
    name = Codec(codec).name if codec in list(Codec) else str(codec)
    description: dict[str, Any] = {
        "what": "page",
        "of": column_name,
        "number": number,
        "offset": offset,
        "bytes": length,
    }
    description |= {"cells": count, "codec": name, "codec_version": version, "crc32c": f"{crc:08x}"}
    return description | ({"filter_bytes": WORD_BYTES * filter_words} if filter_words else {})


def _statistics(kind: DataType, blocks: Any) -> dict[str, Any]:
    """Return the combined statistics of non-empty blocks as a dict for display."""
    if not len(blocks):
        return {}
    summary: dict[str, Any] = {
        "count": int(blocks["count"].sum()),
        "first_time": int(blocks["first_time"][0]),
        "last_time": int(blocks["last_time"][-1]),
    }
    if kind is not DataType.TEXT:
        summary["first"] = from_bits(kind, blocks["first"])[0].item()
        summary["last"] = from_bits(kind, blocks["last"])[-1].item()
    if kind.is_numeric:
        summary["min"] = np.fmin.reduce(from_bits(kind, blocks["min"])).item()
        summary["max"] = np.max(from_bits(kind, blocks["max"])).item()
        summary["sum"] = float(blocks["sum_hi"].sum())
    return summary


# --- checking ---------------------------------------------------------------------------------------------------------


def _check_multi_device_group(group: MultiDeviceGroup) -> None:
    times = group.times(slice(0, group.head.page_starts[-1]))
    rising = times[1:] > times[:-1]
    rising[group.starts[1:-1] - 1] = True
    in_order = rising.all() and (np.diff(group.devices) > 0).all()
    if not in_order or (int(times.min()), int(times.max())) != (group.first_time, group.last_time):
        raise CorruptData(f"{group.pages.path}: the rows of table group {group.number} do not match the index")
    for key in (None, *group.keys):
        for page, rows in enumerate(starmap(slice, pairwise(group.head.page_starts))):
            column = Column(DataType.INT64, times[rows]) if key is None else group.column(key, rows)
            if column is not None and (bounds := _page_bounds(group, key, page)):
                values = np.asarray(column.values)[column.mask()]
                if not np.array_equal([*bounds.values()], [values.min(), values.max()], equal_nan=True):
                    raise _mismatch(group, f"bounds of page {page} of {key[0] if key else 'the times'}")
            if key is not None and column is not None:
                bits = group.pages.page_filter(group.head.values.item(group.head.columns[key], page))
                if not _is_covered(column, bits):
                    raise _mismatch(group, f"bits of the filter of page {page} of {key[0]}")
    if group.has_totals:
        _check_totals(group, times)


def _is_covered(column: Column, page_filter: bytes) -> bool:
    """Return whether a page has no filter, or one that admits all of its strings."""
    if not page_filter:
        return True
    _, strings = column.present()
    return isinstance(strings, TextColumn) and bool(filter_admits(page_filter, probes_of(strings)).all())


def _check_totals(group: MultiDeviceGroup, times: Array) -> None:
    starts, rows = group.starts, slice(0, len(times))
    if not np.array_equal(group.spans(np.arange(len(group.devices))), (times[starts[:-1]], times[starts[1:] - 1])):
        raise _mismatch(group, "time spans")
    for key in group.keys:
        column = text_presence(group, key, rows) if key[1] is DataType.TEXT else group.column(key, rows)
        stored, expected = group.totals(key), column_totals(column, times, starts)
        pairs = [(stored[name], expected[name]) for name in ("count", "first_time", "last_time", "first", "last")]
        sums_match = True
        if key[1].is_numeric:
            pairs += [(from_bits(key[1], stored[name]), from_bits(key[1], expected[name])) for name in ("min", "max")]
            largest = np.maximum(*(np.abs(bound.astype(np.float64)) for bound, _ in pairs[-2:]))
            with np.errstate(all="ignore"):  # the writer may have added a device's values in several steps
                error = (stored["sum_hi"] - expected["sum_hi"]) + (stored["sum_lo"] - expected["sum_lo"])
                sums_match = not (np.abs(error) > largest * stored["count"] * SUM_TOLERANCE).any()
        if not sums_match or not all(np.array_equal(left, right, equal_nan=True) for left, right in pairs):
            raise _mismatch(group, f"totals of {key[0]}")


def _mismatch(group: MultiDeviceGroup, what: str) -> CorruptData:
    return CorruptData(f"{group.pages.path}: the {what} in table group {group.number} do not match its rows")


def _check_times(file: ChunkFile, group: RowGroup, first: int, last: int) -> None:
    times = np.concatenate([file.times(group, page) for page in range(len(group.time_pages))])
    block_rows = group.rows_per_page // group.blocks_per_page
    starts = np.arange(0, len(times), block_rows)
    ends = np.append(starts[1:], len(times)) - 1
    ascending = bool((times[1:] > times[:-1]).all()) and (int(times[0]), int(times[-1])) == (first, last)
    if not ascending or not (
        np.array_equal(times[starts], group.first_times) and np.array_equal(times[ends], group.last_times)
    ):
        raise CorruptData(f"{file.info.path}: the timestamps of row group {group.number} do not match its header")


def _check_column(file: ChunkFile, group: RowGroup, column_index: int, key: tuple[str, DataType]) -> None:
    name, kind = key
    blocks = file.blocks(group, column_index)
    block_rows = group.rows_per_page // group.blocks_per_page
    for page in range(len(group.time_pages)):
        begin = page * group.blocks_per_page
        stored = blocks[begin : begin + group.blocks_per_page]
        expected = np.zeros(len(stored), BLOCK)
        column = file.cells(group, column_index, kind, page)
        if column is not None:
            if not _is_covered(column, file.page_filter(group, column_index, page)):
                raise CorruptData(
                    f"{file.info.path}: the filter of page {page} of {name} in row group {group.number} does not match "
                    "the page's content"
                )
            times, values = file.times(group, page), column.values
            present = np.flatnonzero(column.mask())
            begins = np.searchsorted(present, np.arange(0, len(times), block_rows))
            used = np.flatnonzero(np.diff(begins, append=len(present)))
            cells = values[present]
            matrix = None if isinstance(cells, TextColumn) else np.ascontiguousarray(cells)[None, :]
            expected[used] = block_statistics(kind, matrix, times[present], begins[used])[0]
        for field in BLOCK.names or ():
            counted = stored["count"] > 0
            if not np.array_equal(stored[field][counted], expected[field][counted], equal_nan=field.startswith("sum")):
                raise CorruptData(
                    f"{file.info.path}: {field} of {name} in page {page} of row group {group.number} does not match "
                    "the page's content"
                )
        if not np.array_equal(stored["count"], expected["count"]):
            raise CorruptData(
                f"{file.info.path}: the count of {name} in page {page} of row group {group.number} differs"
            )
