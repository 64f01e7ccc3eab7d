"""Converts the values of an INSERT statement to the types of their columns."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import date
from typing import Any

import numpy as np

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.common.blocks import Devices, client_shape
from iotdb_cluster.common.columns import Column, Int64Array
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.postgres.queries import BoundParameter
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.sql.source import abbreviate
from iotdb_cluster.sql.times import ParseContext, integer_of, remainder_of
from iotdb_cluster.tables.ambiguous_dates import COMPACT_DATE, MISWRITTEN_DATE, ambiguous_date, is_arithmetic
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.errors import TableStatus, check_computed_size, semantic_error, table_error, unknown_column
from iotdb_cluster.tables.parsing.lexer import DATE, NUMBER
from iotdb_cluster.tables.parsing.values import date_time
from iotdb_cluster.tables.rows import TableRows
from iotdb_cluster.tables.spellings import written_column
from iotdb_cluster.tables.statements import Cell, CellKind

MISPLACED_SHOWN_MAX = 5
_TIME_FACTOR = 0x5851_F42D_4C95_7F2D  # odd, so that different times of one device never get the same hash

_FLOAT = re.compile(rf"[+-]?(?:{NUMBER}|NaN|Infinity|nan|inf)")
_DAY = re.compile(r"([0-9]{4})[-/.]([0-9]{1,2})[-/.]([0-9]{1,2})")
_TYPED_TIME = re.compile(r"timestamp\s*+'[^']*+'", re.IGNORECASE)
_SELECT = re.compile(r"[\s(]*+(?:select|with)\b", re.IGNORECASE)
# A star that is not a product or that of count(*), or another way to select all columns.
_ALL_COLUMNS = re.compile(r"\*\s*+(?:,|from\b|--|/\*)|\bcolumns\s*+\(|\)\s*+table\b", re.IGNORECASE)
_BOOLEANS = {"true": True, "1": True, "false": False, "0": False}
_FLOAT_LIMITS = {ClientType.FLOAT: 2.0**128 - 2.0**103, ClientType.DOUBLE: float("inf")}  # these round to infinity
DATE_YEARS = range(1000, 10_000)


def row_keys(devices: Devices, times: Int64Array) -> Int64Array:
    """Return a 64-bit hash of the device and time of each row. It is only valid within this process."""
    names = np.fromiter(map(hash, devices.names), np.int64, len(devices.names))
    keys: Int64Array = devices.per_row(names, len(times)) + times * _TIME_FACTOR
    return keys


def row_counts(table: Table, rows: TableRows) -> dict[str, int]:
    """Count the distinct rows of a VALUES list, and those that are merged into one with the same time and tags."""
    keys = np.sort(row_keys(rows.devices_in(table), rows.times))
    merged = int(np.count_nonzero(keys[1:] == keys[:-1]))
    return {"written": len(keys) - merged, "merged": merged}


# Each converter returns the stored value, and raises ValueError or CallerError if there is none.


def _integer(cell: Cell, kind: ClientType, context: ParseContext) -> int:
    literal, text = cell
    number = context.now if literal is CellKind.NOW else integer_of(text)
    if number is None and kind is ClientType.TIMESTAMP:
        if literal is CellKind.DATE and is_arithmetic(text, 0, len(text)):
            raise ValueError(text)
        number = date_time(text, context)
    elif literal is CellKind.STRING and kind is ClientType.TIMESTAMP and re.fullmatch(COMPACT_DATE, text):
        raise ValueError(text)
    limit = 1 << (8 * kind.stored_type.width - 1)
    if number is None or not -limit <= number < limit:
        raise ValueError(text)
    return number


def _float(cell: Cell, kind: ClientType, _: ParseContext) -> float:
    text = cell[1]
    if not _FLOAT.fullmatch(text) or (abs(float(text)) >= _FLOAT_LIMITS[kind] and "inf" not in text.lower()):
        raise ValueError(text)
    return float(text)


def _boolean(cell: Cell, _: ClientType, __: ParseContext) -> bool:
    if cell[1].lower() not in _BOOLEANS:
        raise ValueError(cell[1])
    return _BOOLEANS[cell[1].lower()]


def _date(cell: Cell, _: ClientType, __: ParseContext) -> int:
    match = _DAY.fullmatch(cell[1])
    if match is None or (day := date(*map(int, match.groups()))).year not in DATE_YEARS:
        raise ValueError(cell[1])
    return day.year * 10_000 + day.month * 100 + day.day


def _string(cell: Cell, _: ClientType, context: ParseContext) -> str:
    return str(context.now) if cell[0] is CellKind.NOW else cell[1]


def _blob(cell: Cell, _: ClientType, __: ParseContext) -> str:
    literal, text = cell
    if literal not in (CellKind.BLOB, CellKind.STRING):
        raise ValueError(text)
    return (bytes.fromhex(text) if literal is CellKind.BLOB else text.encode()).decode("latin-1")


_CONVERTERS: dict[ClientType, Callable[[Cell, ClientType, ParseContext], Any]] = {
    **dict.fromkeys((ClientType.INT32, ClientType.INT64, ClientType.TIMESTAMP), _integer),
    **dict.fromkeys((ClientType.FLOAT, ClientType.DOUBLE), _float),
    **dict.fromkeys((ClientType.TEXT, ClientType.STRING), _string),
    ClientType.BOOLEAN: _boolean,
    ClientType.DATE: _date,
    ClientType.BLOB: _blob,
}


def cell_of(value: Any, kind: ClientType) -> Cell:
    """Convert a value from `Column.tolist` to the equivalent INSERT literal."""
    if value is None:
        return CellKind.NULL, ""
    if kind is ClientType.BLOB:
        return CellKind.BLOB, value.decode().encode("latin-1").hex()
    if kind is ClientType.DATE:
        return CellKind.STRING, f"{value // 10_000:04}-{value // 100 % 100:02}-{value % 100:02}"
    return (CellKind.STRING, value.decode()) if isinstance(value, bytes) else (CellKind.NUMBER, str(value).lower())


def inserted_columns(table: Table, names: Sequence[str] | None) -> list[TableColumn]:
    """Return the columns that an INSERT names, or all if it has no list. Raises CallerError."""
    if names is None:
        return list(table.visible_columns)
    columns: dict[str, TableColumn] = {}
    for name in names:
        if (column := written_column(table, name)) is None or (table.is_undated and column is table.time):
            raise unknown_column(name.lower())
        if column.name in columns:
            raise semantic_error(f"the column '{column.name}' is named twice in the INSERT")
        columns[column.name] = column
    return list(columns.values())


def default_time(table: Table, now: int) -> int:
    """Return the time of the rows of a statement that gives none."""
    return 0 if table.is_undated else now


def misplaced_names_warning(
    table: Table, columns: Sequence[TableColumn], query: str, results: Sequence[str], *, has_list: bool
) -> WarningText | None:
    """Return a warning if a result of INSERT ... SELECT has the name of another of the inserted `columns`.

    There is none if the statement `has_list` of its columns and its query also spells out its own, as in a swap.
    """
    if has_list and _SELECT.match(query) and not _ALL_COLUMNS.search(query):
        return None
    inserted = {column.id for column in columns}
    misplaced = [
        f"'{name}' in '{column.name}'"
        for name, column in zip(results, columns, strict=True)
        if (named := written_column(table, name)) is not None and named.id != column.id and named.id in inserted
    ]
    if not misplaced:
        return None
    shown = ", ".join(misplaced[:MISPLACED_SHOWN_MAX]) + ", ..." * (len(misplaced) > MISPLACED_SHOWN_MAX)
    return WarningText(
        f"INSERT ... SELECT assigns columns by position, and stores {shown}. "
        "Unless that is intended, name the columns on both sides, and correct these rows."
    )


def rows_of(table: Table, columns: Sequence[TableColumn], times: Any, values: Sequence[Column]) -> TableRows:
    """Return rows with the `values` of these columns of the table, none of which is its time."""
    shape = client_shape(tuple(column.name for column in columns), tuple(column.type for column in columns))
    categories = tuple(column.category for column in columns)
    return TableRows(
        ObjectName(table.database, table.name), shape, categories, np.asarray(times, np.int64), list(values)
    )


def _convert_column(column: TableColumn, cells: Sequence[Cell], context: ParseContext) -> tuple[list[Any], list[int]]:
    """Convert literals to a column's type. Return the values and the indexes of invalid cells, which become None."""
    convert, kind = _CONVERTERS[column.type], column.type
    values: list[Any] = [None] * len(cells)
    invalid = []
    for row, cell in enumerate(cells):
        if cell[0] is CellKind.BLOB and kind is not ClientType.BLOB:
            invalid.append(row)
        elif cell[0] is not CellKind.NULL:
            try:
                values[row] = convert(cell, kind, context)
            except ValueError, CallerError:
                invalid.append(row)
    return values, invalid


def _check_computed_times(columns: Sequence[TableColumn], rows: Sequence[Sequence[Cell]]) -> None:
    """Refuse an expression such as 2099-04 for a TIMESTAMP column."""
    positions = [index for index, column in enumerate(columns) if column.type is ClientType.TIMESTAMP]
    for literal, text in (row[index] for row in rows for index in positions):
        expression = text.lstrip("( ")
        match = MISWRITTEN_DATE.match(expression) if literal is CellKind.EXPRESSION else None
        if match and not re.match(rf"{DATE}(?![0-9])", expression):
            raise ambiguous_date(match[0])


def _written_time(cell: Cell, evaluated: Mapping[Cell, Cell], parameters: Sequence[BoundParameter]) -> str:
    """Return a time with all the digits that the client sent, which evaluating a TIMESTAMP would cut off."""
    if cell[0] is CellKind.PARAMETER:
        return parameters[int(cell[1]) - 1].value or ""
    if cell[0] is not CellKind.EXPRESSION or _TYPED_TIME.fullmatch(cell[1]):
        return cell[1]
    return evaluated[cell][1]


def _remainders(times: Iterable[str], precision: str) -> Int64Array | None:
    """Return the nanoseconds that the precision cuts off each literal, or None if all are exact."""
    remainders = [remainder_of(text, precision) for text in times]
    return np.array(remainders, np.int64) if any(remainders) else None


def literal_rows(
    table: Table,
    columns: Sequence[TableColumn],
    rows: Sequence[Sequence[Cell]],
    evaluated: Mapping[Cell, Cell],
    context: ParseContext,
    parameters: Sequence[BoundParameter] = (),
    bound: Mapping[str, Cell] | None = None,
) -> tuple[TableRows, CallerError | None]:
    """Convert INSERT literals to rows. Return the writable rows, and an error if some values are invalid.

    `evaluated` maps each expression to its literal, and `bound` the number of each parameter to its cell.
    A row is omitted if one of its tags is invalid, or if an invalid value leaves it without any field.
    Raises CallerError if the whole statement is invalid.
    """
    for number, row in enumerate(rows, 1):
        if len(row) != len(columns):
            raise semantic_error(f"row {number} has {len(row)} values for {len(columns)} columns")
    if table.time not in columns and len(rows) > 1 and not table.is_reference:
        raise semantic_error(f"an INSERT of several rows must have the column '{table.time.name}'")
    remainders = None
    if table.time in columns:
        index = columns.index(table.time)
        remainders = _remainders((_written_time(row[index], evaluated, parameters) for row in rows), context.precision)
    if bound:
        marker = CellKind.PARAMETER
        rows = [[bound[cell[1]] if cell[0] is marker else cell for cell in row] for row in rows]
    if evaluated:
        _check_computed_times(columns, rows)
        check_computed_size(sum(len(evaluated[cell][1]) for row in rows for cell in row if cell in evaluated))
        rows = [[evaluated.get(cell, cell) for cell in row] for row in rows]
    times: list[Any] = [default_time(table, context.now)] * len(rows)
    converted: dict[TableColumn, list[Any]] = {}
    incomplete, dropped, error = set[int](), set[int](), None
    for column, cells in zip(columns, zip(*rows, strict=True), strict=True):
        values, invalid = _convert_column(column, cells, context)
        if column.category is Category.TIME:
            if None in (times := values):
                row_number = times.index(None)
                raise semantic_error(f"row {row_number + 1}: '{abbreviate(cells[row_number][1])}' is not a timestamp")
            continue
        converted[column] = values
        (dropped if column.category is Category.TAG else incomplete).update(invalid)
        if invalid and error is None:
            text = f"'{abbreviate(cells[invalid[0]][1])}' does not fit the {column.type.name} column '{column.name}'"
            error = table_error(TableStatus.TYPE_MISMATCH, f"row {invalid[0] + 1}: {text}; valid values were written")
    fields = [values for column, values in converted.items() if column.category is Category.FIELD]
    dropped |= {row for row in incomplete if all(values[row] is None for values in fields)}
    kept = np.delete(np.arange(len(rows)), sorted(dropped))
    stored = [Column.of(column.type.stored_type, values)[kept] for column, values in converted.items()]
    writable = rows_of(table, list(converted), np.array(times, np.int64)[kept], stored)
    return writable if remainders is None else replace(writable, remainders=remainders[kept]), error
