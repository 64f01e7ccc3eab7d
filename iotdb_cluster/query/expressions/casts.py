"""CAST of columns, as Java converts values."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Column, TextColumn, decode_blobs, encode_blobs
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.expressions.values import (
    BLOB,
    DATE,
    DOUBLE,
    EXECUTE_ERROR,
    FLOAT,
    SEMANTIC_ERROR,
    TEXT,
    TIMESTAMP,
    ValueKind,
    invalid_query,
    string_cells,
)
from iotdb_cluster.schema.cells import read_date
from iotdb_cluster.schema.javatext import java_strings
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.sql.times import time_of

RECODING_BYTES = 12  # working memory for each byte that is converted to or from BLOB
_INTEGER_BITS = {DataType.INT32: 31, DataType.INT64: 63}


def cast(column: Column, source: ValueKind, target: ValueKind, precision: str) -> Column:
    """Convert a column to another type.

    Raises CallerError (701, 301) if a value does not fit, including one that is infinite as a FLOAT or DOUBLE.
    """
    result = cast_with_overflow(column, source, target, precision)
    if target in (FLOAT, DOUBLE) and source not in (target, FLOAT):
        rows = np.flatnonzero(result.mask() & np.isinf(np.asarray(result.values)))
        if len(rows):
            (text,) = string_cells(cast(column[rows[:1]], source, TEXT, precision))
            raise invalid_query(f"{text.decode('utf-8', 'replace')[:100]} is out of range of {target.name}")
    return result


def cast_with_overflow(column: Column, source: ValueKind, target: ValueKind, precision: str) -> Column:
    """Convert a column to another type; numbers too large for a FLOAT or DOUBLE become infinite. Dates are in UTC."""
    if source == target or (source.is_text and target.is_text):
        return column
    if source == BLOB:
        with Reservation("CAST", RECODING_BYTES * column.values.nbytes):
            cells = [cell.decode("utf-8", "replace").encode() for cell in decode_blobs(_strings(column)).tolist()]
        return cast_with_overflow(Column(DataType.TEXT, TextColumn.of(cells), column.valid), TEXT, target, precision)
    if target == BLOB:
        with Reservation("CAST", RECODING_BYTES * column.values.nbytes):
            return Column(DataType.TEXT, encode_blobs(_bytes(column)), column.valid)
    if source in (DATE, TIMESTAMP) and (target.is_text or target in (DATE, TIMESTAMP)):
        return _from_datetimes(column, _datetimes(column, source, precision), target, precision)
    if target.is_text:
        cells = [(text or "").encode() for text in java_strings(column)]
        return Column(DataType.TEXT, TextColumn.of(cells), column.valid)
    if source.is_text:
        return _parse_strings(column, target, precision)
    values = np.asarray(column.values)
    if target.type is DataType.BOOLEAN:
        return Column(target.type, values != 0, column.valid)
    if target.type in _INTEGER_BITS:
        return Column(target.type, _round_to_integers(values, column, target), column.valid)
    with np.errstate(over="ignore"):
        return Column(target.type, values.astype(target.type.dtype), column.valid)


def cast_truncating(column: Column, source: ValueKind, target: ValueKind, precision: str) -> Column:
    """Cast for older dialects: fractions are truncated, and invalid strings become null."""
    if source.is_text and not target.is_text:
        return _parse_strings(column, target, precision, strict=False)
    if target.type in _INTEGER_BITS and source.name in ("FLOAT", "DOUBLE"):
        column = Column(column.type, np.trunc(np.asarray(column.values)), column.valid)
    return cast_with_overflow(column, source, target, precision)


def _strings(column: Column) -> TextColumn:
    return column.values if isinstance(column.values, TextColumn) else TextColumn.empty()


def _bytes(column: Column) -> TextColumn:
    """Return the bytes of each cell, as encoded in the protocol."""
    if isinstance(column.values, TextColumn):
        return column.values
    data = np.ascontiguousarray(column.values, column.type.wire_dtype).tobytes()
    return TextColumn(np.arange(len(column) + 1, dtype=np.int64) * column.type.width, data)


def _datetimes(column: Column, source: ValueKind, precision: str) -> Any:
    """Return the values as datetime64 in the timestamp precision."""
    values = np.where(column.mask(), np.asarray(column.values, np.int64), 19700101 if source == DATE else 0)
    if source == TIMESTAMP:
        return values.view(f"datetime64[{precision}]")
    months = (values // 10_000 - 1970) * 12 + values // 100 % 100 - 1
    days = months.astype("datetime64[M]").astype("datetime64[D]") + (values % 100 - 1).astype("timedelta64[D]")
    return days.astype(f"datetime64[{precision}]")


def _from_datetimes(column: Column, datetimes: Any, target: ValueKind, precision: str) -> Column:
    """Convert datetime64 values to a TIMESTAMP, DATE or string column with the nulls of `column`."""
    if target == TIMESTAMP:
        return Column(target.type, datetimes.view(np.int64), column.valid)
    days = datetimes.astype("datetime64[D]")
    if target == DATE:
        months = days.astype("datetime64[M]")
        year, month = np.divmod(months.astype(np.int64) + 1970 * 12, 12)
        number = year * 10_000 + (month + 1) * 100 + (days - months.astype("datetime64[D]")).astype(np.int64) + 1
        return Column(target.type, number.astype(np.int32), column.valid)
    dates = np.datetime_as_string(days).tolist()
    if column.type is DataType.INT64:
        day_offsets_ns = (datetimes - days.astype(datetimes.dtype)).astype(np.int64) * (1_000_000 // PER_MS[precision])
        dates = [f"{day}T{_format_time_of_day(ns)}" for day, ns in zip(dates, day_offsets_ns.tolist(), strict=True)]
    return Column(DataType.TEXT, TextColumn.of([text.encode() for text in dates]), column.valid)


def _format_time_of_day(ns: int) -> str:
    """Format a time of day like Java's LocalTime: zero seconds are omitted, and a fraction has 3, 6 or 9 digits."""
    seconds, ns = divmod(ns, 1_000_000_000)
    text = f"{seconds // 3600:02}:{seconds // 60 % 60:02}"
    if seconds % 60 or ns:
        text += f":{seconds % 60:02}"
    if ns:
        text += f".{ns:09}".removesuffix("000").removesuffix("000")
    return text


def _round_to_integers(values: Any, column: Column, target: ValueKind) -> Any:
    """Round halves up, like `Math.round`. Raises CallerError for values out of range."""
    limit = 2 ** _INTEGER_BITS[target.type]
    if values.dtype.kind == "f":
        with np.errstate(invalid="ignore"):
            floors = np.floor(values.astype(np.float64))
            values = floors + (values - floors >= 0.5)  # adding 0.5 first would round twice
        out_of_range = column.mask() & ~((values >= -float(limit)) & (values < float(limit)))
    else:
        wide = values.astype(np.int64)
        out_of_range = column.mask() & ((wide < -limit) | (wide > limit - 1))
    if out_of_range.any():
        value = values[np.flatnonzero(out_of_range)[0]]
        raise invalid_query(f"{value} is out of range of {target.name}")
    with np.errstate(invalid="ignore"):
        return values.astype(target.type.dtype)


def _parse_strings(column: Column, target: ValueKind, precision: str, *, strict: bool = True) -> Column:
    """Parse a string column as the target type. An invalid string raises CallerError if `strict`, else becomes null."""
    parsers: dict[str, Callable[[bytes], Any]] = {
        "INT32": int,
        "INT64": int,
        "BOOLEAN": _parse_boolean,
        "DATE": lambda text: read_date(text.decode()),
        "TIMESTAMP": lambda text: time_of(text.decode(), ParseContext(UTC, 0, precision), lenient=True),
    }
    parse = parsers.get(target.name, float)
    cells = []
    valid = column.valid if strict else column.mask().copy()
    for row, (text, is_present) in enumerate(zip(string_cells(column), column.mask().tolist(), strict=True)):
        try:
            cells.append(parse(text) if is_present else 0)
        except ValueError, CallerError:
            if valid is not None and not strict:
                cells.append(0)
                valid[row] = False
                continue
            code = EXECUTE_ERROR if target == TIMESTAMP else SEMANTIC_ERROR
            shown = text.decode("utf-8", "replace")
            raise invalid_query(f"Cannot cast {shown} to {target.name} type", code) from None
    try:
        with np.errstate(over="ignore"):
            return Column(target.type, np.array(cells, target.type.dtype), valid)
    except OverflowError:
        raise invalid_query(f"a string is out of range of {target.name}") from None


def _parse_boolean(text: bytes) -> bool:
    if text.lower() not in (b"true", b"false"):
        raise ValueError(text)
    return text.lower() == b"true"
