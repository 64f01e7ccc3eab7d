"""Collects the statistics from which the type, decimal separator and unit of an input column are inferred."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.records import MARK
from iotdb_cluster.cli.import_export.files.values import (
    GROUP_SEPARATORS,
    NO_VALUE,
    Reading,
    bare,
    cast,
    plain_numbers,
    signed_digits,
    trimmed,
    without,
)
from iotdb_cluster.schema.inference import ValueClass

ODD_WORDS_MAX = 50  # distinct non-numeric cells that are recorded per column
_CERTAIN_POINT = (
    r"^[+-]?(?:\d+\.(?:\d{1,2}|\d{4,})|0?\.\d+|\d{4,}\.\d+)(?:[eE].*)?$|,\d{3}\.\d+$|^[+-]?\d{1,3}(?:,\d{3}){2,}$"
)
_CERTAIN_COMMA = (
    r"^[+-]?(?:\d+,(?:\d{1,2}|\d{4,})|0?,\d+|\d{4,},\d+)(?:[eE][+-]?\d+)?$|\.\d{3},\d+$|^[+-]?\d{1,3}(?:\.\d{3}){2,}$"
)
_OPEN_COMMA = r"^[+-]?[1-9]\d{0,2},\d{3}$"
_OPEN_POINT = r"^[+-]?[1-9]\d{0,2}\.\d{3}$"
_GROUPED = rf"\d{{1,3}}(?:[{GROUP_SEPARATORS}]\d{{3}})+"
_WITH_UNIT = rf"^[+-]?(?:[\d.,]*\d|{_GROUPED}(?:[.,]\d+)?)\s?(?P<u>[^\d\s.,:/+-][^\d\s]{{0,7}})$"
CODE = r"^[+-]?0[\dxX]"  # 007 and 0x1f are identifiers: as numbers they would lose their form
# How exports write the types that are not numbers or quoted strings.
_EXPORTED_FORMS = {
    ValueClass.BINARY: r"^0x(?:[0-9a-fA-F]{2})*$",
    ValueClass.DATE: r"^\d{4}-\d\d-\d\d$",
    ValueClass.TIMESTAMP: r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d+(?:Z|[+-]\d\d:\d\d)$",
}
_INT32_MAX = (1 << 31) - 1


@dataclass(slots=True)
class ColumnEvidence:
    """Statistics for inferring the type of one column. Cells that mean "no value" among numbers are not counted."""

    cells: int = 0
    numbers: int = 0
    truths: int = 0  # the words true and false
    has_decimals: bool = False
    is_long: bool = False  # an integer exceeds INT32
    has_zeros: bool = False  # 007, or too many digits for a number
    is_single: bool = False  # a typed file declares the column as FLOAT
    in_quotes: int = 0
    needless_quotes: int = 0
    has_unquoted: bool = False  # unquoted cells occur among quoted ones
    point: bool = False  # a cell has an unambiguous decimal point
    comma: bool = False
    open_comma: str = ""  # an example such as 1,234
    open_point: str = ""
    units: set[str] = field(default_factory=set)
    odd: int = 0
    odd_words: dict[str, int] = field(default_factory=dict)  # each with the row of its first occurrence
    has_words: bool = False  # such as "error", which is an empty value only among numbers
    forms: tuple[ValueClass, ...] = tuple(_EXPORTED_FORMS)  # the export forms that every cell matches

    def look(self, column: Any, reading: Reading, first_row: int, separator: str) -> None:
        """Update the statistics with the cells of one part of the column."""
        if column.null_count == len(column):
            return
        if not pa.types.is_string(column.type):
            self._typed(column)
            return
        self.forms = tuple(kind for kind in self.forms if _all_match(column, _EXPORTED_FORMS[kind]))
        if self._quick(without(column, reading.nulls) if reading.nulls else column, reading):
            return
        in_quotes = pc.fill_null(pc.starts_with(column, MARK), False)
        if pc.any(in_quotes).as_py():
            self.in_quotes += int(pc.sum(in_quotes).as_py())
            self.has_unquoted |= pc.sum(in_quotes).as_py() < len(column) - column.null_count
            if not self.needless_quotes:
                held = pc.filter(column, in_quotes)
                needed = pc.match_substring_regex(held, rf'[\r\n"]|{"[|]" if separator == "|" else separator}')
                self.needless_quotes += int(pc.sum(pc.invert(needed)).as_py())
        known = bare(column, reading)
        if known.null_count == len(known):
            words = without(trimmed(column), (*NO_VALUE, *reading.nulls))
            self.has_words = self.has_words or bool(pc.any(pc.match_substring_regex(words, r"\pL")).as_py())
        elif not self._quick(known, reading):
            self._slow(known, reading, first_row)

    def _typed(self, column: Any) -> None:
        self.forms = ()
        self.cells += len(column) - column.null_count
        if pa.types.is_boolean(column.type):
            self.truths += len(column) - column.null_count
        elif pa.types.is_integer(column.type) or pa.types.is_floating(column.type):
            self.numbers += len(column) - column.null_count
            self.is_long |= column.type == pa.int64()
            self.has_decimals |= pa.types.is_floating(column.type)
            self.is_single |= column.type == pa.float32()
        else:
            self.has_zeros = True  # timestamps other than the row's time are kept as strings

    def _quick(self, column: Any, reading: Reading) -> bool:
        """Count the cells and return True if all are plain numbers (the fast path). Otherwise return False."""
        if column.null_count == len(column):
            return True
        numbers = None if self.has_decimals else cast(column, pa.int64())
        if numbers is not None:
            extent = pc.min_max(numbers).as_py()
            self.is_long |= extent["max"] > _INT32_MAX or extent["min"] < -_INT32_MAX - 1
            self.has_zeros = self.has_zeros or bool(pc.any(pc.match_substring_regex(column, CODE)).as_py())
        else:
            numbers = cast(column, pa.float64()) if reading.decimal == "." else None
            if numbers is None or pc.any(pc.is_nan(numbers)).as_py():
                return False
            self._decimals(column, numbers)
        count = len(column) - column.null_count
        self.cells += count
        self.numbers += count
        return True

    def _decimals(self, texts: Any, numbers: Any) -> None:
        extent = pc.min_max(numbers).as_py()
        if max(extent["max"], -extent["min"]) >= 1e18:  # perhaps a code, too long for a whole number
            self.has_zeros = self.has_zeros or bool(pc.any(pc.match_substring_regex(texts, r"^[+-]?\d{19,}$")).as_py())
        self.has_decimals = True
        self.point = self.point or bool(pc.any(pc.match_substring_regex(texts, _CERTAIN_POINT)).as_py())
        if not self.point and not self.open_point:
            self.open_point = _first(texts, _OPEN_POINT)

    def _slow(self, known: Any, reading: Reading, first_row: int) -> None:
        plain, is_number = plain_numbers(known, reading)
        count, numbers = len(known) - known.null_count, int(pc.sum(is_number).as_py() or 0)
        self.cells += count
        self.numbers += numbers
        with_signs = pc.filter(known, pc.fill_null(pc.match_substring_regex(known, r"^[^a-zA-Z]*\d[.,]\d"), False))
        if len(with_signs):
            # After groups such as 1 234, a comma or a point can only be the decimal sign, as it is after 1000.
            ungrouped = pc.replace_substring_regex(signed_digits(with_signs, reading), rf"^[+-]?{_GROUPED}", "1000")
            self.comma = self.comma or bool(pc.any(pc.match_substring_regex(ungrouped, _CERTAIN_COMMA)).as_py())
            self.point = self.point or bool(pc.any(pc.match_substring_regex(ungrouped, _CERTAIN_POINT)).as_py())
            self.open_comma = self.open_comma or _first(with_signs, _OPEN_COMMA)
            self.open_point = self.open_point or _first(with_signs, _OPEN_POINT)
        if numbers:
            whole = cast(plain, pa.int64())
            if whole is None:
                self.has_decimals = True
            else:
                extent = pc.min_max(whole).as_py()
                self.is_long |= extent["max"] > _INT32_MAX or extent["min"] < -_INT32_MAX - 1
        if numbers < count:
            self._odd(known, is_number, count - numbers, first_row)

    def _odd(self, known: Any, is_number: Any, count: int, first_row: int) -> None:
        """Record the cells that are not numbers, with examples and any units of measure in them."""
        where = np.flatnonzero(~np.asarray(pc.fill_null(is_number, True).to_numpy(zero_copy_only=False), np.bool_))
        cells = known.take(pa.array(where))
        self.odd += count
        self.truths += int(pc.sum(pc.match_substring_regex(cells, r"^(?i:true|false)$")).as_py())
        if len(self.odd_words) < ODD_WORDS_MAX:
            few = cells[:10_000]
            for word in pc.unique(few).to_pylist()[: ODD_WORDS_MAX - len(self.odd_words)]:
                self.odd_words.setdefault(word, first_row + int(where[pc.index(few, word).as_py()]))
        found = pc.struct_field(pc.extract_regex(cells[:10_000], _WITH_UNIT), "u")
        self.units |= set(pc.unique(pc.fill_null(found, "")).to_pylist()) if len(self.units) < ODD_WORDS_MAX else set()

    @property
    def unit(self) -> str:
        """The unit of measure that ends all of the column's non-numeric cells, such as `°C`; "" if there is none."""
        return next(iter(self.units)) if len(self.units) == 1 else ""

    @property
    def is_mostly_numbers(self) -> bool:
        """True if all but a few cells are numbers, so that the rest could be either strings or missing values."""
        if self.needless_quotes and self.numbers <= self.in_quotes and self.has_unquoted:
            return False  # the numbers were quoted to mark them as strings
        return bool(self.odd) and self.cells >= 5 and self.odd * 5 <= self.cells and not self.has_zeros

    def classes(self) -> set[ValueClass]:
        """Return the classes of the values; none if the column is empty."""
        seen = {
            ValueClass.BOOLEAN: self.truths,
            ValueClass.LONG if self.is_long else ValueClass.INTEGER: self.numbers and not self.has_decimals,
            ValueClass.SINGLE if self.is_single else ValueClass.FLOATING: self.has_decimals,
            ValueClass.TEXT: self.has_zeros or self.odd > self.truths or (self.has_words and not self.cells),
        }
        return {value_class for value_class, is_seen in seen.items() if is_seen}


def _all_match(cells: Any, pattern: str) -> bool:
    """Return whether all cells match a pattern. A few are tried first, because most columns fail at once."""
    return all(pc.all(pc.match_substring_regex(some, pattern)).as_py() is not False for some in (cells[:16], cells))


def _first(texts: Any, pattern: str) -> str:
    found = pc.filter(texts, pc.fill_null(pc.match_substring_regex(texts, pattern), False))
    return str(found[0].as_py()) if len(found) else ""
