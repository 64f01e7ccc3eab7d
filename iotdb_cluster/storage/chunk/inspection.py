"""Describes the contents of a chunk file and checks its integrity, without modifying it."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise, starmap
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Array, Column, DataType, TextColumn
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.runtime.world import FileSystem, file_checksum
from iotdb_cluster.storage.caches import Cache
from iotdb_cluster.storage.chunk.grouping import SeriesKey
from iotdb_cluster.storage.chunk.reader import ChunkFile, Group, text_presence
from iotdb_cluster.storage.chunk.table_reader import TableGroup
from iotdb_cluster.storage.chunk.table_statistics import column_totals
from iotdb_cluster.storage.codecs.ids import Codec
from iotdb_cluster.storage.durable import open_file
from iotdb_cluster.storage.statistics.segments import BLOCK, block_statistics, from_bits
from iotdb_cluster.storage.types import FileInfo

NOWHERE = (0, 0)
SUM_TOLERANCE = 2.0**-70  # per value, relative to the largest


def chunk_facts(files: FileSystem, path: str, *, check: bool = False, blocks: bool = False) -> Iterator[dict[str, Any]]:
    """Yield a record for a chunk file and for each of its groups, columns and pages, in file order.

    `blocks` adds the statistics blocks. With `check`, every page is decoded and compared with its stored times and
    statistics. Raises CorruptData if the file is corrupt, and SystemFault if it cannot be read.
    """
    with open_file(files, path) as raw:
        size, crc = raw.size(), file_checksum(raw)
    file = ChunkFile(files, FileInfo(path, path, size, crc, NOWHERE, NOWHERE, NOWHERE, 0, 0), Cache(64 * MIB))
    try:
        devices = file.row_groups()
        tables = file.tables()
        groups = sorted((number, device) for device, numbers in devices.items() for number in numbers)
        yield {
            "what": "file",
            "path": path,
            "bytes": size,
            "crc32c": f"{crc:08x}",
            "version": file.index.version,
            "devices": len(devices) + (len(tables[0].names) if tables else 0),
            "row_groups": len(groups),
            "table_groups": len(tables),
        }
        for number, device in groups:
            yield from _group_facts(file, file.group(number), device, check, blocks)
        for table in tables:
            yield from _table_facts(table, check, blocks)
        if check:
            yield {"what": "checked", "path": path}
    finally:
        file.close()


def _group_facts(file: ChunkFile, group: Group, device: str, check: bool, blocks: bool) -> Iterator[dict[str, Any]]:
    first, last = file.group_times(group.number)
    yield {
        "what": "row group",
        "number": group.number,
        "device": device,
        "rows": group.rows,
        "page_rows": group.rows_of_page,
        "first_time": first,
        "last_time": last,
        "first_write": group.low,
        "last_write": group.high,
        "columns": len(group.places),
    }
    for number, place in enumerate(group.time_pages):
        yield _page_fact("times", number, place)
    if check:
        _check_times(file, group, first, last)
    for (name, kind), at in group.places.items():
        index, stored = file.column(group, at), file.blocks(group, at)
        used = stored[stored["count"] > 0]
        yield {
            "what": "chunk",
            "measurement": name,
            "type": kind.name,
            "cells": int(used["count"].sum()),
            "bytes": sum(place[1] for place in (*index.pages, *index.bitmaps)),
            **_statistics(kind, used),
        }
        for number, (page, bitmap) in enumerate(zip(index.pages, index.bitmaps, strict=True)):
            yield _page_fact(name, number, page)
            if bitmap[1]:
                yield _page_fact(f"{name} (bitmap)", number, bitmap)
        if blocks:
            for number in range(len(stored)):
                one = stored[number : number + 1]
                if one["count"][0]:
                    yield {"what": "block", "of": name, "number": number, **_statistics(kind, one)}
        if check:
            _check_column(file, group, at, (name, kind))


def _table_facts(table: TableGroup, check: bool, blocks: bool) -> Iterator[dict[str, Any]]:
    head, names = table.head, table.names.names
    yield {
        "what": "table group",
        "number": table.number,
        "devices": len(table.devices),
        "first_device": names[table.devices[0]],
        "last_device": names[table.devices[-1]],
        "rows": head.page_starts[-1],
        "first_time": table.first_time,
        "last_time": table.last_time,
        "columns": len(head.columns),
        "device_totals": table.has_totals,
    }
    for page, record in enumerate(head.times.tolist()):
        yield _page_fact("times", page, record) | _page_bounds(table, None, page)
    for key, number in head.columns.items():
        name, size = key[0], int(head.values[number]["length"].sum() + head.bitmaps[number]["length"].sum())
        yield {"what": "chunk", "measurement": name, "type": key[1].name, "cells": table.cell_count(key), "bytes": size}
        for page, (values, bitmap) in enumerate(
            zip(head.values[number].tolist(), head.bitmaps[number].tolist(), strict=True)
        ):
            yield _page_fact(name, page, values) | (_page_bounds(table, key, page) if values[1] else {})
            if bitmap[1]:
                yield _page_fact(f"{name} (bitmap)", page, bitmap)
        totals = table.totals(key) if blocks and table.has_totals else np.zeros(0, BLOCK)
        for index in np.flatnonzero(totals["count"]).tolist():
            fact = {"what": "block", "of": name, "number": index, "device": names[table.devices[index]]}
            yield fact | _statistics(key[1], totals[index : index + 1])
    if check:
        _check_table(table)


def _page_bounds(table: TableGroup, key: SeriesKey | None, page: int) -> dict[str, Any]:
    """Return the stored bounds of a page of values, or of times if `key` is None."""
    stored = table.head.statistics
    bounds = None if stored is None else stored.time_bounds if key is None else stored.value_bounds.get(key)
    return {} if bounds is None else {"min": bounds.item(0, page), "max": bounds.item(1, page)}


def _page_fact(of: str, number: int, place: tuple[int, ...]) -> dict[str, Any]:
    offset, length, crc, count, codec, version, _ = place
    name = Codec(codec).name if codec in list(Codec) else str(codec)
    fact: dict[str, Any] = {"what": "page", "of": of, "number": number, "offset": offset, "bytes": length}
    return {**fact, "cells": count, "codec": name, "codec_version": version, "crc32c": f"{crc:08x}"}


def _statistics(kind: DataType, blocks: Any) -> dict[str, Any]:
    """Return the combined statistics of non-empty blocks as a dict for display."""
    if not len(blocks):
        return {}
    found: dict[str, Any] = {
        "count": int(blocks["count"].sum()),
        "first_time": int(blocks["first_time"][0]),
        "last_time": int(blocks["last_time"][-1]),
    }
    if kind is not DataType.TEXT:
        found["first"] = from_bits(kind, blocks["first"])[0].item()
        found["last"] = from_bits(kind, blocks["last"])[-1].item()
    if kind.is_numeric:
        found["min"] = np.fmin.reduce(from_bits(kind, blocks["min"])).item()
        found["max"] = np.max(from_bits(kind, blocks["max"])).item()
        found["sum"] = float(blocks["sum_hi"].sum())
    return found


# --- checking ---------------------------------------------------------------------------------------------------------


def _check_table(table: TableGroup) -> None:
    times = table.times(slice(0, table.head.page_starts[-1]))
    rising = times[1:] > times[:-1]
    rising[table.starts[1:-1] - 1] = True
    in_order = rising.all() and (np.diff(table.devices) > 0).all()
    if not in_order or (int(times.min()), int(times.max())) != (table.first_time, table.last_time):
        raise CorruptData(f"{table.pages.path}: the rows of table group {table.number} do not match the index")
    for key in (None, *table.keys):
        for page, rows in enumerate(starmap(slice, pairwise(table.head.page_starts))):
            column = Column(DataType.INT64, times[rows]) if key is None else table.column(key, rows)
            if column is not None and (bounds := _page_bounds(table, key, page)):
                values = np.asarray(column.values)[column.mask()]
                if not np.array_equal([*bounds.values()], [values.min(), values.max()], equal_nan=True):
                    raise _mismatch(table, f"bounds of page {page} of {key[0] if key else 'the times'}")
    if table.has_totals:
        _check_totals(table, times)


def _check_totals(table: TableGroup, times: Array) -> None:
    starts, rows = table.starts, slice(0, len(times))
    if not np.array_equal(table.spans(np.arange(len(table.devices))), (times[starts[:-1]], times[starts[1:] - 1])):
        raise _mismatch(table, "time spans")
    for key in table.keys:
        column = text_presence(table, key, rows) if key[1] is DataType.TEXT else table.column(key, rows)
        stored, expected = table.totals(key), column_totals(column, times, starts)
        pairs = [(stored[name], expected[name]) for name in ("count", "first_time", "last_time", "first", "last")]
        is_right = True
        if key[1].is_numeric:
            pairs += [(from_bits(key[1], stored[name]), from_bits(key[1], expected[name])) for name in ("min", "max")]
            largest = np.maximum(*(np.abs(bound.astype(np.float64)) for bound, _ in pairs[-2:]))
            with np.errstate(all="ignore"):  # the writer may have added a device's values in several steps
                error = (stored["sum_hi"] - expected["sum_hi"]) + (stored["sum_lo"] - expected["sum_lo"])
                is_right = not (np.abs(error) > largest * stored["count"] * SUM_TOLERANCE).any()
        if not is_right or not all(np.array_equal(left, right, equal_nan=True) for left, right in pairs):
            raise _mismatch(table, f"totals of {key[0]}")


def _mismatch(table: TableGroup, what: str) -> CorruptData:
    return CorruptData(f"{table.pages.path}: the {what} in table group {table.number} do not match its rows")


def _check_times(file: ChunkFile, group: Group, first: int, last: int) -> None:
    times = np.concatenate([file.times(group, page) for page in range(len(group.time_pages))])
    block_rows = group.rows_of_page // group.blocks_of_page
    starts = np.arange(0, len(times), block_rows)
    ends = np.append(starts[1:], len(times)) - 1
    ascending = bool((times[1:] > times[:-1]).all()) and (int(times[0]), int(times[-1])) == (first, last)
    if not ascending or not (
        np.array_equal(times[starts], group.first_times) and np.array_equal(times[ends], group.last_times)
    ):
        raise CorruptData(f"{file.info.path}: the timestamps of row group {group.number} do not match its header")


def _check_column(file: ChunkFile, group: Group, place: int, key: tuple[str, DataType]) -> None:
    name, kind = key
    blocks = file.blocks(group, place)
    block_rows = group.rows_of_page // group.blocks_of_page
    for page in range(len(group.time_pages)):
        begin = page * group.blocks_of_page
        stored = blocks[begin : begin + group.blocks_of_page]
        expected = np.zeros(len(stored), BLOCK)
        column = file.cells(group, place, kind, page)
        if column is not None:
            times, values = file.times(group, page), column.values
            there = np.flatnonzero(column.mask())
            begins = np.searchsorted(there, np.arange(0, len(times), block_rows))
            used = np.flatnonzero(np.diff(begins, append=len(there)))
            cells = values[there]
            matrix = None if isinstance(cells, TextColumn) else np.ascontiguousarray(cells)[None, :]
            expected[used] = block_statistics(kind, matrix, times[there], begins[used])[0]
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
