"""Completes the records of delimited text whose writer has omitted their last cells.

A short record can also be a note, a line that was cut off, or part of another table. Those are left as they are, so
they are rejected. A record that lacks a cell in the middle looks like one that omits its last, so the file is refused
unless the cells rule that out, or the user does.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from enum import IntEnum
from functools import cached_property

import numpy as np
import pyarrow as pa

from iotdb_cluster.cli.import_export.files.layout import FileLayout, looks_like_date, looks_like_value
from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.import_export.files.records import RecordBlock, outside_quotes
from iotdb_cluster.cli.import_export.files.sources import count_byte
from iotdb_cluster.cli.import_export.files.values import NO_NUMBER, NO_VALUE
from iotdb_cluster.common.columns import BoolArray, Int64Array

OMITTING_SHARE_MIN = 0.01  # rarer short records are more likely damaged
_SAME_DIGITS = bytes.maketrans(b"0123456789", b"1" * 10)
_EMPTY = frozenset({"", *NO_NUMBER, *NO_VALUE})


class _CellKind(IntEnum):
    EMPTY = 0
    WORD = 1
    VALUE = 2
    DATE = 3


def _kind_of(form: bytes) -> _CellKind:
    """Classify a cell, which may have separators and quotes around it."""
    cell = form.decode("utf-8", "replace").strip(' \t\r\n",;|')
    if looks_like_date(cell):
        return _CellKind.DATE
    return _CellKind.EMPTY if cell in _EMPTY else _CellKind.VALUE if looks_like_value(cell) else _CellKind.WORD


class ShortRecordFiller:
    """Appends the missing separators to the short records of one pass over a file."""

    def __init__(self, layout: FileLayout, *, is_requested: bool, is_undated: bool = False) -> None:
        self._layout = layout
        self._is_requested = is_requested
        self._fills_words = is_requested and is_undated  # without a time, a row of words can be a record
        self._separator = layout.dialect.separator.encode()
        # Between blanks, an empty cell anywhere makes a record short.
        self._may_fill = len(self._separator) == 1 and self._separator != b" "

    @cached_property
    def _kind_counts(self) -> list[Counter[_CellKind]]:
        """The kinds of each column's cells in the first records, without the empty ones."""
        counts = [Counter[_CellKind]() for _ in range(self._layout.width)]
        forms = Counter(
            (index, cell.encode().translate(_SAME_DIGITS))
            for cells in self._layout.sample
            for index, cell in enumerate(cells[: self._layout.width])
        )
        for (index, form), count in forms.items():
            if kind := _kind_of(form):
                counts[index][kind] += count
        return counts

    @cached_property
    def _column_kinds(self) -> Int64Array:
        """The usual kind of each column's cells."""
        usual = [max(kinds, key=kinds.__getitem__, default=_CellKind.EMPTY) for kinds in self._kind_counts]
        return np.array(usual, np.int64)

    @cached_property
    def _last_fitting_columns(self) -> Int64Array:
        """For each kind of cell, the last column to which it may belong. Any cell fits a named column without cells."""
        last = np.zeros(len(_CellKind), np.int64)
        for index, (name, kinds) in enumerate(zip(self._layout.names, self._kind_counts, strict=True)):
            if name or kinds:
                last[[_CellKind.EMPTY, *(kinds or _CellKind)]] = index
        return last

    def fill(self, block: RecordBlock) -> RecordBlock:
        """Return the next block of the file, with the separators that its records omit."""
        width, line_end = self._layout.width, block.line_end
        is_terminated = block.data.endswith(line_end)
        data = block.data if is_terminated else block.data + line_end
        if not self._may_fill or self._seems_complete(data, line_end):
            return block

        text = np.frombuffer(data, np.uint8)
        cell_ends = np.flatnonzero((text == self._separator[0]) | (text == line_end[0]))
        cell_ends = outside_quotes(data, self._layout.dialect.separator, cell_ends)
        last_cells = np.flatnonzero(text[cell_ends] == line_end[0])
        widths = np.diff(last_cells, prepend=-1)
        if not (widths < width).any():
            return block
        is_filled, last_kinds = self._omitting_records(data, cell_ends[: last_cells[-1] + 1], widths)
        if not is_terminated and widths[-1] not in widths[:-1][is_filled[:-1]]:
            is_filled[-1] = False  # the file may have been cut off
        if is_filled.sum() < OMITTING_SHARE_MIN * len(widths):
            return block

        is_doubtful = is_filled & (self._last_fitting_columns[last_kinds] >= widths)
        if is_doubtful.any() and not self._is_requested:
            record = is_doubtful.argmax()
            raise DataFileError(
                f"line {block.line + data.count(line_end, 0, cell_ends[last_cells[record]])} has {widths[record]} of "
                f"{width} fields, and does not show which are missing: if short rows lack only their last cells, use "
                "--pad-short-rows; otherwise add the missing separators"
            )

        ends = cell_ends[last_cells[is_filled]]
        ends -= text[ends - 1] == ord("\r")
        filled = np.insert(text, np.repeat(ends, width - widths[is_filled]), self._separator[0])
        return replace(block, data=filled.tobytes())

    def _seems_complete(self, data: bytes, line_end: bytes) -> bool:
        """Return whether the lines have as many separators as complete records, which is much faster to find out."""
        if count_byte(data, self._separator) != count_byte(data, line_end) * (self._layout.width - 1):
            return False
        if b'"' not in data:
            return True
        text = np.frombuffer(data, np.uint8)
        return not np.logical_or.reduceat(text == self._separator[0], np.flatnonzero(text == ord('"')))[::2].any()

    def _omitting_records(self, data: bytes, cell_ends: Int64Array, widths: Int64Array) -> tuple[BoolArray, Int64Array]:
        """Return a mask of the short records that may omit their last cells, and the kind of each record's last cell.

        Such a record has a time, and no word in a column of numbers or times.
        """
        starts = np.cumsum(widths) - widths
        offsets = np.append(0, cell_ends + 1)
        forms = data.translate(_SAME_DIGITS)
        cells = pa.Array.from_buffers(pa.large_binary(), len(cell_ends), [None, *map(pa.py_buffer, (offsets, forms))])
        encoded = cells.dictionary_encode()
        separators = self._separator + b"\r\n"
        distinct = [_kind_of(form.rstrip(separators)) for form in encoded.dictionary.to_pylist()]
        kinds = np.array(distinct, np.int8)[np.asarray(encoded.indices)]
        expected = self._column_kinds.take(np.arange(len(kinds)) - np.repeat(starts, widths), mode="clip")

        def count(is_counted: BoolArray) -> Int64Array:
            return np.add.reduceat(is_counted, starts, dtype=np.int64)

        time_kind = max(_CellKind.VALUE, self._column_kinds.max())
        has_time = count((kinds == time_kind) & (expected == time_kind)) > 0
        is_short = widths < self._layout.width
        has_stray_words = count((kinds == _CellKind.WORD) & (expected >= _CellKind.VALUE)) > 0
        is_omitting: BoolArray = is_short & (has_time | self._fills_words) & ~has_stray_words

        is_comment = np.frombuffer(data, np.uint8)[offsets[starts]] == ord("#")
        is_header = is_short & ~is_comment & (count(kinds == _CellKind.WORD) > 1) & (count(kinds > _CellKind.WORD) == 0)
        if is_header.any() and not self._fills_words:  # another table starts here
            is_omitting[is_header.argmax() :] = False
            self._may_fill = False
        return is_omitting, kinds[starts + widths - 1].astype(np.int64)
