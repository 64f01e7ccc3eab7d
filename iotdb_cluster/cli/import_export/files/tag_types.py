"""Classifies the values of each tag in a narrow table, where numbers and words share a column."""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.evidence import BOOLEAN_LETTER, CODE
from iotdb_cluster.cli.import_export.files.records import QUOTE_MARK
from iotdb_cluster.cli.import_export.files.values import (
    CellFormat,
    clean_numeric_cells,
    normalize_numbers,
    to_mask,
    try_cast,
)
from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.schema.inference import ValueClass

_CELLS, _NUMBERS, _DECIMALS, _LONG, _BOOLEANS, _LETTERS, _CODES, _QUOTED = _COUNTERS = range(8)
_INT32_MAX = (1 << 31) - 1


class TagTypes:
    """Counts the numbers, booleans and strings in one column, separately for each combination of tags (key)."""

    def __init__(self) -> None:
        self._counts = np.zeros((len(_COUNTERS), 0), np.int64)
        self._examples: dict[int, str] = {}

    def add(self, column: Any, cell_format: CellFormat, keys: Int64Array, key_count: int) -> None:
        """Count the cells of one part of the column. `keys` has the key number of each row."""
        if key_count > self._counts.shape[1]:
            self._counts = np.pad(self._counts, ((0, 0), (0, key_count - self._counts.shape[1])))
        cleaned = strings = column
        numbers = try_cast(column, pa.float64()) if cell_format == CellFormat(formulas=cell_format.formulas) else None
        if numbers is None or pc.any(pc.is_nan(numbers)).as_py():
            cleaned = clean_numeric_cells(column, cell_format)
            strings = normalize_numbers(cleaned, cell_format)[0]
            numbers = pc.cast(strings, pa.float64())
            self._count(_QUOTED, to_mask(pc.starts_with(column, QUOTE_MARK)), keys)
            self._count(_BOOLEANS, to_mask(pc.match_substring_regex(cleaned, r"^(?i:true|false)$")), keys)
            self._count(_LETTERS, to_mask(pc.match_substring_regex(cleaned, BOOLEAN_LETTER)), keys)
        is_cell, is_number = to_mask(pc.is_valid(cleaned)), to_mask(pc.is_valid(numbers))
        is_integer = to_mask(pc.match_substring_regex(strings, r"^[+-]?\d+$"))
        magnitude = np.abs(pc.fill_null(numbers, 0).to_numpy(zero_copy_only=False))
        is_code = to_mask(pc.match_substring_regex(cleaned, CODE)) | (magnitude > 2.0**63)
        self._count(_CELLS, is_cell, keys)
        self._count(_NUMBERS, is_number, keys)
        self._count(_DECIMALS, is_number & ~is_integer, keys)
        self._count(_LONG, magnitude > _INT32_MAX, keys)
        self._count(_CODES, is_integer & is_code, keys)
        words = np.flatnonzero(is_cell & ~is_number)
        for key, first in zip(*np.unique(keys[words], return_index=True), strict=True):
            self._examples.setdefault(int(key), cleaned[int(words[first])].as_py())

    def _count(self, counter: int, rows: BoolArray, keys: Int64Array) -> None:
        self._counts[counter] += np.bincount(keys[rows], minlength=self._counts.shape[1])

    def classes(self, key: int, *, quotes_mean_text: bool) -> set[ValueClass]:
        """Return the kinds of value, such as integer or text, in the non-empty cells of one tag combination."""
        cells, numbers, decimals, long, booleans, letters, codes, quoted = self._counts[:, key].tolist()
        if quotes_mean_text and quoted >= max(cells, 1):
            return {ValueClass.TEXT}
        if letters == cells > 0:
            return {ValueClass.BOOLEAN}
        seen = {
            ValueClass.BOOLEAN: booleans,
            ValueClass.LONG if long else ValueClass.INTEGER: numbers > decimals,
            ValueClass.FLOATING: decimals,
            ValueClass.TEXT: cells > numbers + booleans or (codes and not decimals),
        }
        return {value_class for value_class, is_seen in seen.items() if is_seen}

    def stray_words(self, key: int) -> tuple[int, int, str] | None:
        """Return (non-numeric cells, all cells, an example) if nearly all of a key's cells are numbers, else None."""
        cells, numbers = self._counts[[_CELLS, _NUMBERS], key].tolist()
        is_mostly_numbers = cells >= 5 and 0 < (cells - numbers) * 5 <= cells
        return (cells - numbers, cells, self._examples[key]) if is_mostly_numbers else None
