"""Converts the columns of a query's result to the types of the table columns that receive them."""

from __future__ import annotations

import numpy as np

from iotdb_cluster.common.columns import Column, as_type
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.schema import accepts_type
from iotdb_cluster.tables.catalog import TableColumn
from iotdb_cluster.tables.errors import TableStatus, table_error

_ROUNDED_TO_FLOAT = (ClientType.INT64, ClientType.DOUBLE)


def assigned_values(values: Column, kind: ClientType, target: TableColumn, origin: str) -> Column:
    """Return values of type `kind` with the type of `target`, or raise CallerError, whose text names their `origin`."""
    if accepts_type(target.type, kind, CURRENT_DIALECT):
        return as_type(values, kind, target.type)
    if target.type is ClientType.FLOAT and kind in _ROUNDED_TO_FLOAT:  # as the literals of an INSERT are rounded
        with np.errstate(over="ignore"):
            rounded = as_type(values, kind, ClientType.FLOAT)
        if (np.isinf(np.asarray(rounded.values)) & np.isfinite(np.asarray(values.values)) & values.mask()).any():
            raise _too_large(target, origin)
        return rounded
    if target.type is ClientType.INT32 and kind is ClientType.INT64:
        narrowed = as_type(values, kind, ClientType.INT32)
        if ((np.asarray(narrowed.values) != np.asarray(values.values)) & values.mask()).any():
            raise _too_large(target, origin)
        return narrowed
    if values.mask().any():
        text = f"column '{target.name}' has the type {target.type.name}, but {origin} returns {kind.name}: use CAST"
        raise table_error(TableStatus.TYPE_MISMATCH, text)
    return Column.nulls(target.type.stored_type, len(values))


def _too_large(target: TableColumn, origin: str) -> CallerError:
    text = f"{origin} returns a value that is too large for the {target.type.name} column '{target.name}'"
    return table_error(TableStatus.TYPE_MISMATCH, text)
