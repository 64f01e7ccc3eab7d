"""What the readers of COPY FROM share: rows that span pieces of the data, errors, and the extraction of strings."""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import suppress
from typing import NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.limits import POSTGRES_MESSAGE_BYTES_MAX
from iotdb_cluster.runtime.cancellation import interruptible, interruption_point
from iotdb_cluster.server.postgres.errors import PostgresError, SqlState
from iotdb_cluster.server.postgres.formats.buffers import STRING, arrow_array, bytes_of
from iotdb_cluster.server.postgres.messages import decode_text

ROW_BYTES_MAX = POSTGRES_MESSAGE_BYTES_MAX


class CopyRows(NamedTuple):
    """An array for each column, or none if no row is complete, and the names in a header that must match."""

    arrays: list[pa.Array]
    header: list[str] | None = None


class CopyReader(ABC):
    """Splits the data of one COPY into rows. `sources` are the names of the PostgreSQL types of its arrays."""

    def __init__(self, names: list[str], sources: list[str]) -> None:
        self.names = names
        self.sources = sources
        self.next_row = 1  # a header does not count
        self.has_ended = False
        self.rest = b""  # the start of an incomplete row

    def read(self, piece: bytes, is_last: bool) -> CopyRows:
        """Return the rows that a piece of the data completes. Raises PostgresError."""
        data = self.rest + piece
        rows, consumed = (CopyRows([]), 0) if self.has_ended else self._split(data, is_last)
        self.rest = data[consumed:]
        self.next_row += len(rows.arrays[0]) if rows.arrays else 0
        if self.has_ended and self.rest.strip():
            raise self._malformed("data follows the end-of-copy marker", 0)
        if len(self.rest) > ROW_BYTES_MAX:
            reason = f"row {self.next_row} is longer than {ROW_BYTES_MAX} bytes: check the format and the quotes"
            raise PostgresError(SqlState.LIMIT_EXCEEDED, reason)
        return rows

    @abstractmethod
    def _split(self, data: bytes, is_last: bool) -> tuple[CopyRows, int]:
        """Return the complete rows at the start of the data, and the number of bytes that they take."""

    def _malformed(self, problem: str, row: int) -> PostgresError:
        """Return the error for a row, given by its index in the current piece."""
        return PostgresError(SqlState.BAD_COPY_FORMAT, f"{problem} (row {self.next_row + row})")


def cut_cells(octets: NDArray[np.uint8], starts: Int64Array, ends: Int64Array) -> pa.Array:
    """Return an array over the bytes in which the cells alternate with the gaps between them. Nothing is copied."""
    offsets = np.empty(2 * len(starts), np.int64)
    offsets[0::2] = starts
    offsets[1::2] = ends
    return pa.Array.from_buffers(
        pa.large_binary(), len(offsets) - 1, [None, pa.py_buffer(offsets), pa.py_buffer(octets)]
    )


def with_nulls(array: pa.Array, is_null: BoolArray) -> pa.Array:
    """Return a new array, which has no nulls or offset, with nulls in the marked rows."""
    if not is_null.any():
        return array
    validity = pa.py_buffer(np.packbits(~is_null, bitorder="little"))
    return pa.Array.from_buffers(array.type, len(array), [validity, *array.buffers()[1:]])


def take_cells(cells: pa.Array, numbers: Int64Array, is_null: BoolArray) -> pa.Array:
    """Copy some of the cells of `cut_cells`."""
    interruption_point()
    return cells.take(with_nulls(arrow_array(2 * numbers), is_null))


def utf8_strings(cells: pa.Array, numbers: Int64Array, is_null: BoolArray, first_row: int) -> pa.Array:
    """Copy some of the cells of `cut_cells`, which must be UTF-8 without zero bytes. Raises PostgresError."""
    values = take_cells(cells, numbers, is_null)
    data = bytes(bytes_of(values))
    with suppress(pa.ArrowInvalid):  # the loop below finds the value
        if 0 not in data:
            return values.view(STRING) if data.isascii() else values.cast(STRING)
    for row, value in enumerate(interruptible(values), first_row):
        try:
            decode_text(value.as_py() or b"")
        except PostgresError as error:
            raise PostgresError(error.state, f"{error.message} (row {row})") from None
    raise PostgresError(SqlState.INVALID_ENCODING, 'invalid byte sequence for encoding "UTF8"')
