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
from iotdb_cluster.old_formats import row_groups, statistics_blocks
from iotdb_cluster.runtime.world import FileSystem, file_checksum
from iotdb_cluster.storage.chunk.caches import FileCache
from iotdb_cluster.storage.chunk.directory_check import check_directory
from iotdb_cluster.storage.chunk.multi_device_reader import MultiDeviceGroup
from iotdb_cluster.storage.chunk.page_filters import WORD_BYTES, filter_admits, probes_of
from iotdb_cluster.storage.chunk.pages import page_record
from iotdb_cluster.storage.chunk.reader import ChunkFile, text_presence
from iotdb_cluster.storage.chunk.summaries import Summaries
from iotdb_cluster.storage.chunk.summary_writer import segment_states
from iotdb_cluster.storage.codecs.ids import Codec
from iotdb_cluster.storage.disk.durable import open_file
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.statistics.bit_patterns import from_bits
from iotdb_cluster.storage.statistics.extremes import largest_magnitude
from iotdb_cluster.storage.statistics.states import Partials, sparse, stored_needs
from iotdb_cluster.storage.types import NO_POSITION, FileInfo

SUM_TOLERANCE = 2.0**-70  # per value, relative to the largest


def describe_chunk_file(
    files: FileSystem, path: str, *, check: bool = False, blocks: bool = False
) -> Iterator[dict[str, Any]]:
    """Yield a record for a chunk file and for each of its groups, columns and pages, in file order.

    `blocks` adds the statistics blocks. With `check`, every page is decoded and compared with its stored times and
    statistics. Raises CorruptData if the file is corrupt, and SystemFault if it cannot be read.
    """
    # There is no manifest to take the size and checksum from, so only the checksums within the file can reveal damage.
    with open_file(files, path) as raw:
        size, crc = raw.size(), file_checksum(raw)
    file = ChunkFile(
        files, FileInfo(path, path, size, crc, NO_POSITION, NO_POSITION, NO_POSITION, 0, 0), FileCache(64 * MIB)
    )

    try:
        groups = sorted(file.multi_device_groups(), key=lambda group: group.number)
        old_groups = [group for group in groups if isinstance(group, row_groups.RowGroup)]
        multi_device_groups = [group for group in groups if not isinstance(group, row_groups.RowGroup)]
        yield {
            "what": "file",
            "path": path,
            "bytes": size,
            "crc32c": f"{crc:08x}",
            "version": file.index.version,
            "devices": len(file.index.row_groups) + (len(multi_device_groups[0].names) if multi_device_groups else 0),
            "row_groups": len(old_groups),
            "table_groups": len(multi_device_groups),
        }

        # Each check raises an error if it fails, so the final record means that all have passed.
        if check and multi_device_groups:
            check_directory(file.directory(), file.index)
        for number, row_group in enumerate(old_groups):
            yield from _describe_row_group(row_group, number, check, blocks)
        for group in multi_device_groups:
            yield from _describe_multi_device_group(group, check, blocks)
        if check:
            yield {"what": "checked", "path": path}
    finally:
        file.close()


def _describe_row_group(
    group: row_groups.RowGroup, group_number: int, check: bool, blocks: bool
) -> Iterator[dict[str, Any]]:
    head = group.descriptions.head
    yield {
        "what": "row group",
        "number": group_number,
        "device": group.names.names[group.devices[0]],
        "rows": group.starts.item(-1),
        "page_rows": head.page_rows,
        "first_time": group.first_time,
        "last_time": group.last_time,
        "first_write": head.first_write,
        "last_write": head.last_write,
        "columns": len(head.numbers),
    }

    # Pages are listed before they are checked, so that the output for a corrupt file shows where they are.
    for number, record in enumerate(head.times.tolist()):
        yield _describe_page("times", number, record)
    if check:
        _check_times(group, group_number)

    for (name, kind), column in head.numbers.items():
        records = group.descriptions.records(column)
        stored = group.descriptions.blocks((name, kind))
        # The times and values of an empty block mean nothing, and would distort the column's statistics.
        used = stored[stored["count"] > 0]
        yield {
            "what": "chunk",
            "measurement": name,
            "type": kind.name,
            "cells": int(used["count"].sum()),
            "bytes": int(records["length"].sum()),
            **_statistics(kind, used),
        }

        for number, (page, bitmap) in enumerate(records.T.tolist()):
            yield _describe_page(name, number, page)
            if bitmap[1]:
                yield _describe_page(f"{name} (bitmap)", number, bitmap)

        if blocks:
            for number in range(len(stored)):
                block = stored[number : number + 1]
                if block["count"][0]:
                    yield {"what": "block", "of": name, "number": number, **_statistics(kind, block)}
        if check:
            _check_column(group, group_number, (name, kind))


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
        "device_totals": group.summaries is not None,
        "segments": len(group.summaries or ()),
    }
    for page, record in enumerate(head.times.tolist()):
        yield _describe_page("times", page, record) | _page_bounds(group, None, page)

    for key, number in head.columns.items():
        name, size = key[0], int(head.values[number]["length"].sum() + head.bitmaps[number]["length"].sum())
        yield {"what": "chunk", "measurement": name, "type": key[1].name, "cells": group.cell_count(key), "bytes": size}
        for page, (values, bitmap) in enumerate(
            zip(head.values[number].tolist(), head.bitmaps[number].tolist(), strict=True)
        ):
            # The stored bounds of a page without values are zeros, which would be mistaken for data.
            yield _describe_page(name, page, values) | (_page_bounds(group, key, page) if values[1] else {})
            if bitmap[1]:
                yield _describe_page(f"{name} (bitmap)", page, bitmap)
        if blocks and group.summaries is not None:
            yield from _describe_summaries(group, group.summaries, key)

    # The check comes last, so that the pages of a corrupt group are still listed.
    if check:
        _check_multi_device_group(group)


def _describe_summaries(group: MultiDeviceGroup, summaries: Summaries, key: SeriesKey) -> Iterator[dict[str, Any]]:
    states = summaries.states(key, stored_needs(key[1]), slice(0, len(summaries)))
    devices = group.devices[group.starts[1:].searchsorted(summaries.segments.offsets[:-1], "right")]
    fields = _exact_fields(states) | ({} if states.sum_hi is None else {"sum": states.sum_hi})
    for number in np.flatnonzero(states.count).tolist():
        description = {
            "what": "block",
            "of": key[0],
            "number": number,
            "device": group.names.names[devices.item(number)],
        }
        yield description | {name: array.item(number) for name, array in fields.items()}


def _exact_fields(states: Partials) -> dict[str, Array]:
    """Return the fields of states, except their sums, by the names under which they are printed."""
    names = "count", "first_time", "last_time", "first", "last", "min", "max"
    arrays = states.count, states.first_time, states.last_time, states.first, states.last, states.low, states.high
    return {name: np.asarray(array) for name, array in zip(names, arrays, strict=True) if array is not None}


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
                bits = group.pages.page_filter(page_record(group.head.values[group.head.columns[key]], page))
                if not _is_covered(column, bits):
                    raise _mismatch(group, f"bits of the filter of page {page} of {key[0]}")
    if group.summaries is not None:
        _check_summaries(group, group.summaries, times)


def _is_covered(column: Column, page_filter: bytes) -> bool:
    """Return whether a page has no filter, or one that admits all of its strings."""
    if not page_filter:
        return True
    _, strings = column.present()
    return isinstance(strings, TextColumn) and bool(filter_admits(page_filter, probes_of(strings)).all())


def _check_summaries(group: MultiDeviceGroup, summaries: Summaries, times: Array) -> None:
    offsets, firsts, lasts = summaries.segments
    fit_devices = (np.diff(offsets) > 0).all() and np.isin(group.starts, offsets).all()
    if not fit_devices or not np.array_equal((firsts, lasts), (times[offsets[:-1]], times[offsets[1:] - 1])):
        raise _mismatch(group, "time spans")
    rows = slice(0, len(times))
    for key in group.keys:
        column = text_presence(group, key, rows) if key[1] is DataType.TEXT else group.column(key, rows)
        expected = segment_states(column or Column.nulls(key[1], len(times)), times, offsets)
        stored = sparse(np.arange(len(firsts)), summaries.states(key, stored_needs(key[1]), slice(0, len(firsts))))
        pairs = zip(_exact_fields(stored.partials).values(), _exact_fields(expected.partials).values(), strict=True)
        are_equal = all(np.array_equal(*pair, equal_nan=True) for pair in ((stored.keys, expected.keys), *pairs))
        if not are_equal or (summaries.has_exact_sums(key) and _sums_differ(stored.partials, expected.partials)):
            raise _mismatch(group, f"totals of {key[0]}")


def _sums_differ(stored: Partials, expected: Partials) -> bool:
    """Return whether two arrays of states have sums that differ by more than the method of adding explains."""
    if stored.sum_hi is None or stored.sum_lo is None or expected.sum_hi is None or expected.sum_lo is None:
        return False
    with np.errstate(all="ignore"):
        largest = largest_magnitude(np.asarray(stored.low), np.asarray(stored.high))
        error = (stored.sum_hi - expected.sum_hi) + (stored.sum_lo - expected.sum_lo)
        return bool((np.abs(error) > largest * stored.count * SUM_TOLERANCE).any())


def _mismatch(group: MultiDeviceGroup, what: str) -> CorruptData:
    return CorruptData(f"{group.pages.path}: the {what} in table group {group.number} do not match its rows")


def _check_times(group: row_groups.RowGroup, number: int) -> None:
    head = group.descriptions.head
    times = group.times(slice(0, group.starts.item(-1)))
    starts = np.arange(0, len(times), head.block_rows)
    ends = np.append(starts[1:], len(times)) - 1
    ascending = (times[1:] > times[:-1]).all() and (times[0], times[-1]) == (group.first_time, group.last_time)
    if not ascending or not np.array_equal((times[starts], times[ends]), head.block_times):
        raise CorruptData(f"{group.pages.path}: the timestamps of row group {number} do not match its header")


def _check_column(group: row_groups.RowGroup, number: int, key: SeriesKey) -> None:
    head = group.descriptions.head
    blocks = group.descriptions.blocks(key)
    for page, (begin, end) in enumerate(pairwise(group.head.page_starts)):
        mismatch = f"in row group {number} does not match the page's content"
        stored = blocks[begin // head.block_rows : -(-end // head.block_rows)]
        expected = np.zeros(len(stored), statistics_blocks.BLOCK)
        column = group.page_cells(key[1], head.numbers[key], page, end - begin)
        if column is not None:
            if not _is_covered(
                column, group.pages.page_filter(page_record(group.head.values[head.numbers[key]], page))
            ):
                raise CorruptData(f"{group.pages.path}: the filter of page {page} of {key[0]} {mismatch}")
            present = np.flatnonzero(column.mask())
            begins = np.searchsorted(present, np.arange(0, end - begin, head.block_rows))
            used = np.flatnonzero(np.diff(begins, append=len(present)))
            cells = column.values[present]
            matrix = None if isinstance(cells, TextColumn) else np.ascontiguousarray(cells)[None, :]
            expected[used] = statistics_blocks.block_statistics(
                key[1], matrix, group.times(present + begin), begins[used]
            )[0]
        counted = (stored["count"] > 0) | (expected["count"] > 0)
        for field in statistics_blocks.BLOCK.names or ():
            if not np.array_equal(stored[field][counted], expected[field][counted], equal_nan=field.startswith("sum")):
                raise CorruptData(f"{group.pages.path}: {field} of page {page} of {key[0]} {mismatch}")
