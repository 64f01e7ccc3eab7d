"""Encodes batches as DataRow or CopyData messages. Each row is one message, which clients of COPY rely on too."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from datetime import tzinfo
from itertools import chain, starmap

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.common.postgres.copy_escapes import ESCAPE_LETTERS
from iotdb_cluster.common.postgres.queries import PostgresColumn
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.server.postgres import messages
from iotdb_cluster.server.postgres.copy_options import ALL_COLUMNS, CopyOptions
from iotdb_cluster.server.postgres.errors import PostgresError, SqlState
from iotdb_cluster.server.postgres.formats import buffers
from iotdb_cluster.server.postgres.formats.binary import (
    COPY_SIGNATURE,
    COPY_TRAILER,
    Piece,
    binary_values,
    field_pieces,
    join_pieces,
    piece_sizes,
)
from iotdb_cluster.server.postgres.formats.text import text_values

ARRAY_ROWS_MIN = tunable(200, tests=(0,))  # for fewer rows, the fixed cost of joining arrays exceeds its gain
_BINARY_HEADER = COPY_SIGNATURE + bytes(8)
_NULL_FIELD = (-1).to_bytes(4, signed=True)
_ROW_HEAD = struct.Struct("!ciH")  # the type of the message, its length, and the number of fields


def _frame(kind: bytes, pieces: Sequence[Piece]) -> memoryview:
    rows = len(pieces[0])
    lengths = np.full(rows, sum(map(piece_sizes, pieces), 4), ">i4")
    return buffers.bytes_of(join_pieces([np.full(rows, kind[0], np.uint8), lengths, *pieces]))


def _fields(array: pa.Array, values: Piece) -> list[bytes]:
    """Return what `field_pieces` does, as one string for each row."""
    cells = values.view(f"V{values.itemsize}").tolist() if isinstance(values, np.ndarray) else buffers.cells_of(values)
    if array.null_count:
        for index in buffers.flags_of(array.is_null()).nonzero()[0].tolist():
            cells[index] = None
    return [_NULL_FIELD if cell is None else len(cell).to_bytes(4) + cell for cell in cells]


def data_rows(
    columns: Sequence[PostgresColumn], formats: Sequence[bool], zone: tzinfo, batch: pa.RecordBatch, kind: bytes = b"D"
) -> bytes | memoryview:
    """Encode a batch that is not empty as messages of the DataRow layout. A format is True if it is binary."""
    encoded: list[tuple[pa.Array, Piece]] = []
    for column, is_binary, array in zip(columns, formats, batch.columns, strict=True):
        if isinstance(array, pa.DictionaryArray):
            array = array.dictionary_decode()
        encoded.append((array, binary_values(array, column.type) if is_binary else text_values(array, zone)))
    width = len(columns)
    if width and batch.num_rows < ARRAY_ROWS_MIN:
        rows = map(b"".join, zip(*starmap(_fields, encoded), strict=True))
        return b"".join([_ROW_HEAD.pack(kind, 6 + len(row), width) + row for row in rows])
    return _frame(kind, [np.full(batch.num_rows, width, ">u2"), *chain.from_iterable(starmap(field_pieces, encoded))])


class CopyEncoder:
    """Encodes the output of one COPY statement."""

    def __init__(self, columns: Sequence[PostgresColumn], options: CopyOptions, zone: tzinfo) -> None:
        for name in options.force_quote - {ALL_COLUMNS, *(column.name for column in columns)}:
            raise PostgresError(SqlState.INVALID_COLUMN, f'the FORCE_QUOTE column "{name}" is not in the result')
        self._columns, self._options, self._zone = columns, options, zone
        self._is_binary = options.format == "binary"
        self._unsent_header = _BINARY_HEADER  # drivers expect it in the same message as the first row

    def start(self) -> bytes:
        response = messages.copy_out_response(len(self._columns), self._is_binary)
        if not self._options.header:
            return response
        names = self._escape(buffers.string_array([column.name for column in self._columns]), is_forced=False)
        return response + messages.message(b"d", f"{self._options.delimiter.join(names.to_pylist())}\n".encode())

    def rows(self, batch: pa.RecordBatch) -> bytes | memoryview:
        if not self._is_binary:
            return self._lines(batch)
        data = data_rows(self._columns, [True] * len(self._columns), self._zone, batch, b"d")
        header, self._unsent_header = self._unsent_header, b""
        if not header:
            return data
        end = 1 + int.from_bytes(data[1:5])
        return messages.message(b"d", header + data[5:end]) + data[end:]

    def finish(self) -> bytes:
        trailer = messages.message(b"d", self._unsent_header + COPY_TRAILER) if self._is_binary else b""
        return trailer + messages.COPY_DONE

    def _lines(self, batch: pa.RecordBatch) -> memoryview:
        options, cells = self._options, []
        for column, array in zip(self._columns, batch.columns, strict=True):
            is_forced = bool(options.force_quote & {ALL_COLUMNS, column.name})
            strings = self._escape(text_values(array, self._zone), is_forced=is_forced)
            cells.append(pc.coalesce(strings, buffers.operand(options.null)))
        lines = [buffers.concatenate(*cells, separator=options.delimiter)] if cells else []
        return _frame(b"d", [*lines, np.full(batch.num_rows, ord("\n"), np.uint8)])

    def _escape(self, strings: pa.Array, *, is_forced: bool) -> pa.Array:
        options, data = self._options, bytes(buffers.bytes_of(strings))
        if options.format == "text":
            for character in dict.fromkeys([*ESCAPE_LETTERS, options.delimiter]):
                if ord(character) in data:
                    strings = pc.replace_substring(strings, character, "\\" + ESCAPE_LETTERS.get(character, character))
            return strings
        needs_quotes = buffers.flags_of(pc.equal(strings, buffers.operand(options.null))) | is_forced
        if len(self._columns) == 1:  # such a line would mark the end of the data
            needs_quotes |= buffers.flags_of(pc.equal(strings, buffers.operand("\\.")))
        for character in (options.delimiter, options.quote, "\n", "\r"):
            if ord(character) in data:
                needs_quotes |= buffers.flags_of(pc.match_substring(strings, character))
        if not needs_quotes.any():
            return strings
        escaped = strings
        for character in dict.fromkeys((options.escape, options.quote)):
            escaped = pc.replace_substring(escaped, character, options.escape + character)
        return buffers.choose(needs_quotes, buffers.concatenate(options.quote, escaped, options.quote), strings)
