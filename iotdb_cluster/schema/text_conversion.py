"""Converts the typed values that a client writes to a TEXT or STRING column."""

from __future__ import annotations

from datetime import date

import numpy as np

from iotdb_cluster.common.columns import Array, Column, TextColumn, as_type, decode_blobs, native, spread
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.schema.java_columns import java_column

INLINE_FORMATTED_CELLS_MAX = 2_000  # more are converted on a worker thread
_TEXT_TYPES = (ClientType.TEXT, ClientType.STRING)


def becomes_text(written: ClientType, target: ClientType) -> bool:
    """Return whether values must be formatted to be stored in a column of the type `target`."""
    return target in _TEXT_TYPES and written not in _TEXT_TYPES


def converted_column(column: Column, written: ClientType, target: ClientType) -> Column:
    """Convert a column to a compatible type or to text. Raises CallerError if a value has no text."""
    if not becomes_text(written, target):
        return as_type(column, written, target)
    rows, values = column.present()
    if isinstance(values, TextColumn):
        texts = decode_blobs(values)
        if texts.utf8_error():
            raise CallerError(
                Status.ILLEGAL_PARAMETER,
                f"a BLOB that is not UTF-8 cannot be stored as {target.name}: use a BLOB column",
            )
    else:
        texts = _date_texts(values) if written is ClientType.DATE else java_column(native(values), column.type)
    return Column(DataType.TEXT, texts if rows is None else spread(texts, rows, len(column)), column.valid)


def _date_texts(values: Array) -> TextColumn:
    """Format dates, which are numbers of the form yyyymmdd."""
    distinct, indexes = np.unique(values, return_inverse=True)
    try:
        days = [date(number // 10_000, number // 100 % 100, number % 100) for number in distinct.tolist()]
    except ValueError as error:
        raise CallerError(Status.ILLEGAL_PARAMETER, f"a DATE is invalid: {error}") from None
    return TextColumn.of([day.isoformat().encode() for day in days])[indexes]
