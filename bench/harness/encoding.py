"""Encodes Arrow tables as write requests. A table has `time`, then dictionary-encoded tags, then fields."""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from bench.harness.thrift import BOOLEAN, DOUBLE, FIELD, INT64, STRING, TAG, THRIFT

Chunk = dict[str, pa.Table]  # rows that arrive in the same period, by table
TABLET_CELLS, LINES_PER_REQUEST = 400_000, 10_000
_FIELD_TYPES = {pa.bool_(): BOOLEAN, pa.int64(): INT64, pa.string(): STRING}


def tag_column(values: Sequence[str], codes: np.ndarray, nulls: np.ndarray | None = None) -> pa.Array:
    return pa.DictionaryArray.from_arrays(pa.array(codes.astype(np.int32), mask=nulls), values)


def tags_and_fields(rows: pa.Table | pa.RecordBatch) -> tuple[list[str], list[str]]:
    tags = [column.name for column in rows.schema if pa.types.is_dictionary(column.type)]
    return tags, rows.column_names[1 + len(tags) :]


def _concatenated(strings: pa.Array) -> bytes:
    """Return the bytes of an array that is not a slice."""
    return strings.buffers()[2][: np.frombuffer(strings.buffers()[1], np.int32)[len(strings)]].to_pybytes()


def _tablet_cells(column: pa.Array) -> bytes:
    if pa.types.is_boolean(column.type):
        column = column.cast(pa.int8())
    if pa.types.is_string(column.type):
        column = column.dictionary_encode()
    if not pa.types.is_dictionary(column.type):
        return column.fill_null(0).to_numpy().byteswap().tobytes()
    cells = [struct.pack(">i", len(tag)) + tag.encode() for tag in column.dictionary.to_pylist()]
    return _concatenated(pa.array(cells).take(column.indices.fill_null(0)))


def _null_bitmap(column: pa.Array) -> bytes:
    if not column.null_count:
        return b"\0"
    nulls = np.append(column.is_null().to_numpy(zero_copy_only=False), False)  # a bitmap has rows // 8 + 1 bytes
    return b"\1" + np.packbits(nulls, bitorder="little").tobytes()


def table_tablets(session_id: int, table: str, rows: pa.Table) -> Iterator[Any]:
    """Yield insertTablet requests that keep the order of the rows."""
    tags, fields = tags_and_fields(rows)
    types = [STRING] * len(tags) + [_FIELD_TYPES.get(rows[name].type, DOUBLE) for name in fields]
    for batch in rows.to_batches(TABLET_CELLS // rows.num_columns):
        times, *columns = batch.columns
        cells = b"".join([*map(_tablet_cells, columns), *map(_null_bitmap, columns)])
        request = THRIFT.TSInsertTabletReq(
            session_id, table, tags + fields, cells, _tablet_cells(times), types, len(batch)
        )
        request.writeToTable, request.columnCategories = True, [TAG] * len(tags) + [FIELD] * len(fields)
        yield request


def tree_tablets(session_id: int, database: str, rows: pa.Table) -> Iterator[Any]:
    """Yield insertTablets requests for DOUBLE fields without nulls. The last tag must identify the device."""
    tags, fields = tags_and_fields(rows)
    codes = rows[tags[-1]].combine_chunks().indices.to_numpy()
    devices = np.split(np.argsort(codes, kind="stable"), np.cumsum(np.bincount(codes))[:-1])
    times = rows["time"].to_numpy().astype(">i8")
    values = np.array([rows[name].to_numpy() for name in fields], ">f8")
    step = max(1, TABLET_CELLS * len(devices) // values.size)
    for first in range(0, len(devices), step):
        group = devices[first : first + step]
        levels = rows.select(tags).take([indexes[0] for indexes in group]).to_pylist()
        yield THRIFT.TSInsertTabletsReq(
            session_id,
            [".".join(["root", database, *level.values()]) for level in levels],
            [fields] * len(group),
            [values[:, indexes].tobytes() for indexes in group],
            [times[indexes].tobytes() for indexes in group],
            [[DOUBLE] * len(fields)] * len(group),
            list(map(len, group)),
        )


def _field_values(column: pa.Array) -> list[str | pa.Array]:
    """Return the pieces of a field's values in line protocol. Strings must need no escapes."""
    if pa.types.is_string(column.type):
        return ['"', column, '"']
    return [column.cast(pa.string()), "i" if pa.types.is_integer(column.type) else ""]


def line_bodies(table: str, rows: pa.Table, lines: int = LINES_PER_REQUEST) -> Iterator[bytes]:
    """Yield line protocol with times in milliseconds."""
    join = pc.binary_join_element_wise
    for batch in rows.to_batches(lines):
        tag_names, field_names = tags_and_fields(batch)
        tags = [join(name, "=", batch[name].cast(pa.string()), "") for name in tag_names]
        fields = [join(name, "=", *_field_values(batch[name]), "") for name in field_names]
        key, values = (join(*pairs, ",", null_handling="skip") for pairs in ([table, *tags], fields))
        yield _concatenated(join(key, " ", values, " ", batch["time"].cast(pa.string()), "\n", ""))
