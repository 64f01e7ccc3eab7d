"""Decides whether a column stores a value of another type, is widened for it, or rejects it.

A value never goes to a second column that the user has not created, because queries would not read it there.
"""

from __future__ import annotations

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.schema import accepts_type
from iotdb_cluster.tables.catalog import Category, TableColumn
from iotdb_cluster.tables.column_quota import is_added_by_limited_account
from iotdb_cluster.tables.errors import TableStatus, table_error
from iotdb_cluster.tables.line_protocol.lines import UNSIGNED_SUFFIX, LineKey
from iotdb_cluster.tables.line_protocol.targets import LineTarget, add_suffix

_EXACT_INTEGER_MAX = (1 << 53) - 1  # a larger float may have been rounded by the parser
_NARROW_TYPES = (ClientType.INT32, ClientType.INT64, ClientType.FLOAT)
_INFLUX_TYPES = {
    ClientType.BOOLEAN: "boolean",
    **dict.fromkeys((ClientType.INT32, ClientType.INT64, ClientType.TIMESTAMP), "integer"),
    **dict.fromkeys((ClientType.FLOAT, ClientType.DOUBLE), "float"),
    **dict.fromkeys((ClientType.TEXT, ClientType.STRING, ClientType.BLOB), "string"),
}


def is_inferred(column: TableColumn) -> bool:
    """Return whether a sender's first value chose the type of a column, rather than a user."""
    return column.spelling is not None and column.typed_weeks != ()


def has_type(column: TableColumn, key: LineKey) -> bool:
    """Return whether a column is meant for the type of a tag or field."""
    return accepts_type(column.type, key.type, CURRENT_DIALECT)


def narrows(column: TableColumn, key: LineKey) -> bool:
    """Return whether a column stores only those numbers of a field that fit its type."""
    if column.type is key.type or key.type not in (ClientType.INT64, ClientType.DOUBLE):
        return False
    return column.type in _NARROW_TYPES or (column.type is ClientType.DOUBLE and is_inferred(column))


def accepts(column: TableColumn, key: LineKey) -> bool:
    return has_type(column, key) or narrows(column, key)


def fitting_values(values: Int64Array, written: ClientType, stored: ClientType) -> BoolArray:
    """Find the numbers that another type can store. Only a float may be rounded, and only to FLOAT."""
    numbers = values.view(np.float64) if written is ClientType.DOUBLE else values.astype(np.float64)
    if stored is ClientType.DOUBLE:
        return np.asarray(np.where(numbers < 2.0**63, numbers, 0).astype(np.int64) == values)
    is_exact = np.abs(numbers) <= _EXACT_INTEGER_MAX
    if stored is ClientType.FLOAT:
        with np.errstate(over="ignore"):
            rounded = numbers.astype(np.float32)
        return np.asarray(np.isfinite(rounded) if written is ClientType.DOUBLE else is_exact & (rounded == numbers))
    bounds = np.iinfo(np.int32) if stored is ClientType.INT32 else np.iinfo(np.int64)
    return np.asarray(is_exact & (numbers == np.trunc(numbers)) & (numbers >= bounds.min) & (numbers <= bounds.max))


def may_widen(target: LineTarget, column: TableColumn) -> bool:
    """Return whether a fraction from the target's sender makes a column DOUBLE, provided that no integer is rounded."""
    if not target.may_widen or column.name in target.unwidened:
        return False
    is_senders = not target.sender.limited_account or is_added_by_limited_account(column)
    return is_senders and is_inferred(column) and column.type is ClientType.INT64 and column.category is Category.FIELD


def type_conflict(target: LineTarget, column: TableColumn, key: LineKey) -> CallerError:
    """Return the error for a value that its column cannot store. Clients convert it if they find InfluxDB's wording."""
    text = f"'{column.name}' has the type {column.type.name}, not {key.type.name}"
    written = _INFLUX_TYPES[key.type]
    stored = _INFLUX_TYPES.get(column.type)
    if stored not in (None, written):
        subject = f'input field "{key.name}" on measurement "{target.source.measurement}"'
        text = f"{subject} is type {written}, already exists as type {stored} ({text})"
    if column.category is Category.FIELD:
        text += f": {_remedy(target, column, key)}"
    return table_error(TableStatus.TYPE_MISMATCH, f"field type conflict: {text}")


def _remedy(target: LineTarget, column: TableColumn, key: LineKey) -> str:
    alter = f"ALTER TABLE {sql_name(*target.scope)}"
    if not narrows(column, key):
        second = sql_name(add_suffix(column.name, key.type.name))
        return f"to keep such values in a second column, run {alter} ADD COLUMN {second} {key.type.name}"
    if column.type is ClientType.DOUBLE:
        return "it would round this integer; send a float to accept that"
    if reason := target.unwidened.get(column.name):
        return reason
    wider = key.type if column.widens_to(key.type) else ClientType.DOUBLE
    return f"to widen it, run {alter} ALTER COLUMN {sql_name(column.name)} SET DATA TYPE {wider.name}"


def unsigned_overflow(target: LineTarget, key: LineKey) -> CallerError:
    """Return the error for an unsigned integer from 2^63, if its field has no column for those."""
    statement = f"ALTER TABLE {sql_name(*target.scope)} ADD COLUMN {sql_name(key.name.lower())} STRING"
    text = f"a value of '{key.name.removesuffix(UNSIGNED_SUFFIX)}' exceeds INT64: to keep such values as text, run"
    return table_error(TableStatus.TYPE_MISMATCH, f"field type conflict: {text} {statement}")


def value_conflict(target: LineTarget, column: TableColumn, key: LineKey, value: float | str) -> CallerError | None:
    """Return the error with which `fit` certainly rejects a value, if its field has written only this column."""
    if key.name.lower() != column.name or add_suffix(column.name, key.type.name) in target.columns:
        return None
    if narrows(column, key):
        bits = np.array([value], np.float64 if key.type is ClientType.DOUBLE else np.int64).view(np.int64)
        is_rejected = not fitting_values(bits, key.type, column.type)[0] and not may_widen(target, column)
    else:
        is_rejected = not has_type(column, key)
    return type_conflict(target, column, key) if is_rejected else None
