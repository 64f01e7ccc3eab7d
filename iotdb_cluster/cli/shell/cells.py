"""Converts whole columns to text for the shell.

Functions of single values define the text. In a long column, Arrow writes the ordinary values, and those functions
only get the others. A short column does not use Arrow, which takes longer to load than it would save.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from iotdb_cluster.cli.client.connection import PageColumn
from iotdb_cluster.cli.shell.times import TimeFormat
from iotdb_cluster.common.columns import BoolArray, Column, TextColumn, concat_text, factorize
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.schema.javatext import PLAIN_MAX, PLAIN_MIN, java_text

ARROW_ROWS_MIN = 5_000
_SECONDS_MAX = 9_000_000_000  # from 1970, in either direction; every precision can express these times


def cell_texts(column: PageColumn, times: TimeFormat) -> TextColumn:
    """Return the text of each cell. That of a null is arbitrary, and a string may be invalid UTF-8."""
    cells = column.cells
    kind = ClientType.TIMESTAMP if column.is_time else column.client_type
    if isinstance(cells.values, TextColumn) and kind is not ClientType.BLOB:
        return cells.values
    formats: dict[ClientType, Callable[[Any], str]] = {
        ClientType.TIMESTAMP: times.text,
        ClientType.DATE: lambda day: f"{day // 10_000:04}-{day // 100 % 100:02}-{day % 100:02}",
        ClientType.BLOB: lambda data: f"0x{data.hex()}",
    }
    write = formats.get(kind, lambda value: java_text(value, cells.type))
    if len(cells) < ARROW_ROWS_MIN:
        return TextColumn.of([b"" if value is None else write(value).encode() for value in cells.tolist()])
    texts, is_unusual = _exported_texts(cells, kind, times)
    if not (rows := is_unusual & cells.mask()).any():
        return texts
    distinct, codes = np.unique(np.asarray(cells.values)[rows], return_inverse=True)
    return replaced(texts, rows, TextColumn.of([write(value).encode() for value in distinct.tolist()])[codes])


def _exported_texts(cells: Column, kind: ClientType, times: TimeFormat) -> tuple[TextColumn, BoolArray]:
    """Return the texts of `iotdb export` with Java's exponents, and the rows in which the shell's may differ."""
    from iotdb_cluster.cli.import_export.files.writers import CellFormatter, ExportField, ExportStyle
    from iotdb_cluster.cli.import_export.files.zone_offsets import offsets_at

    style = ExportStyle(times.precision, times.zone, times.is_number)
    strings = CellFormatter(ExportField("", kind), style).format(cells)
    texts, is_unusual = _from_arrow(strings), np.zeros(len(cells), np.bool_)
    if kind is ClientType.TIMESTAMP and not times.is_number:
        seconds = (np.asarray(cells.values) // PER_SECOND[times.precision]).clip(-_SECONDS_MAX, _SECONDS_MAX)
        is_unusual = (abs(seconds) == _SECONDS_MAX) | (offsets_at(seconds, times.zone) % 60 != 0) | times.has_pattern
    elif kind is ClientType.DATE:
        is_unusual = (texts.lengths != len("yyyy-mm-dd")) | (np.asarray(cells.values) // 10**8 != 0)
    elif cells.type in (DataType.FLOAT, DataType.DOUBLE):
        with np.errstate(invalid="ignore"):
            sizes = abs(np.asarray(cells.values)).astype(np.float64)
        is_nonzero = (sizes > 0) & (sizes < np.inf) & cells.mask()
        is_unusual = is_nonzero & (sizes < np.finfo(cells.type.dtype).smallest_normal)
        if (rows := is_nonzero & ~is_unusual & ((sizes < PLAIN_MIN) | (sizes >= PLAIN_MAX))).any():
            texts = replaced(texts, rows, _with_exponents(strings.filter(rows), sizes[rows]))
    return texts, is_unusual


def _with_exponents(numbers: Any, sizes: Any) -> TextColumn:
    """Rewrite an Arrow array of numbers with these absolute values in the form -1.5E7."""
    import pyarrow as pa
    import pyarrow.compute as pc

    digits = pc.ascii_trim(pc.replace_substring_regex(numbers, r"e.*|\.", ""), "-0")
    mantissas = pc.binary_replace_slice(pc.ascii_rpad(digits, 2, "0"), 1, 1, ".")
    powers = np.rint(np.log10(sizes) - np.log10(np.asarray(mantissas.cast(pa.float64())))).astype(np.int64)
    signs = repeated(b"-", np.asarray(pc.starts_with(numbers, "-")).astype(np.int64))
    return joined([signs, _from_arrow(mantissas), "E", _from_arrow(pa.array(powers).cast(pa.large_string()))])


def _to_arrow(texts: TextColumn) -> Any:
    import pyarrow as pa

    buffers = [None, pa.py_buffer(np.ascontiguousarray(texts.offsets)), pa.py_buffer(texts.data)]
    return pa.Array.from_buffers(pa.large_binary(), len(texts), buffers)


def _from_arrow(strings: Any) -> TextColumn:
    _, offsets, data = strings.buffers()
    return TextColumn(np.frombuffer(offsets, np.int64, len(strings) + 1), memoryview(data).cast("B"))


def repeated(character: bytes, counts: Any) -> TextColumn:
    offsets = np.append(0, counts.cumsum())
    return TextColumn(offsets, character * offsets.item(-1))


def joined(parts: Sequence[TextColumn | str]) -> TextColumn:
    """Concatenate the parts of each row. A string is the same in all rows, and at least one part is a column."""
    rows = next(len(part) for part in parts if isinstance(part, TextColumn))
    if rows < ARROW_ROWS_MIN:
        cells = [[part.encode()] * rows if isinstance(part, str) else part.tolist() for part in parts]
        return TextColumn.of(list(map(b"".join, zip(*cells, strict=True))))
    import pyarrow.compute as pc

    arrays = [
        _to_arrow(TextColumn.of([part.encode()]))[0] if isinstance(part, str) else _to_arrow(part)
        for part in (*parts, "")
    ]
    return _from_arrow(pc.binary_join_element_wise(*arrays))


def replaced(texts: TextColumn, rows: BoolArray, new: TextColumn | bytes) -> TextColumn:
    """Replace the marked cells, each by its own text or all by the same."""
    if not rows.any():
        return texts
    indexes = np.arange(len(texts))
    indexes[rows] = len(texts) + (0 if isinstance(new, bytes) else np.arange(len(new)))
    return concat_text([texts, TextColumn.of([new]) if isinstance(new, bytes) else new])[indexes]


def rewritten(texts: TextColumn, pattern: str, rewrite: Callable[[list[str]], Sequence[str]]) -> TextColumn:
    """Apply a function to the distinct cells. It may be spared those in whose bytes RE2 does not find `pattern`."""
    rows = np.ones(len(texts), np.bool_)
    if len(texts) >= ARROW_ROWS_MIN:
        import pyarrow.compute as pc

        rows = np.asarray(pc.match_substring_regex(_to_arrow(texts), pattern))
    if not rows.any():
        return texts
    distinct, codes = factorize(texts[rows].tolist())
    results = rewrite([text.decode("utf-8", "replace") for text in distinct])
    return replaced(texts, rows, TextColumn.of([text.encode() for text in results])[codes])
