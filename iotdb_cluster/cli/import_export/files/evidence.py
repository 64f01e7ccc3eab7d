"""Collects the statistics from which the type, decimal separator and unit of an input column are inferred."""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.codes import DOTTED_CODE, DOTTED_CODES_MAX, are_dotted_codes, is_code_name
from iotdb_cluster.cli.import_export.files.records import QUOTE_MARK
from iotdb_cluster.cli.import_export.files.tags import is_value_name
from iotdb_cluster.cli.import_export.files.values import (
    GROUP_SEPARATORS,
    NO_VALUE,
    NORTH_OR_EAST,
    SOUTH_OR_WEST,
    CellFormat,
    clean_numeric_cells,
    normalize_digits,
    normalize_numbers,
    replace_with_null,
    to_mask,
    trim_cells,
    try_cast,
)
from iotdb_cluster.schema.inference import ValueClass

NON_NUMERIC_EXAMPLES_MAX = 50  # distinct non-numeric cells that are recorded per column
_CERTAIN_POINT = (
    r"^[+-]?(?:\d+\.(?:\d{1,2}|\d{4,})|0?\.\d+|\d{4,}\.\d+)(?:[eE].*)?$|,\d{3}\.\d+$|^[+-]?\d{1,3}(?:,\d{3}){2,}$"
)
_CERTAIN_COMMA = (
    r"^[+-]?(?:\d+,(?:\d{1,2}|\d{4,})|0?,\d+|\d{4,},\d+)(?:[eE][+-]?\d+)?$|\.\d{3},\d+$|^[+-]?\d{1,3}(?:\.\d{3}){2,}$"
)
_AMBIGUOUS_COMMA = r"^[+-]?[1-9]\d{0,2},\d{3}$"
_AMBIGUOUS_POINT = r"^[+-]?[1-9]\d{0,2}\.\d{3}$"
_GROUPED = rf"\d{{1,3}}(?:[{GROUP_SEPARATORS}]\d{{3}})+"
_WITH_UNIT = rf"^[+-]?(?:[\d.,]*\d|{_GROUPED}(?:[.,]\d+)?)\s?(?P<u>[^\d\s.,:/+-][^\d\s]{{0,7}})$"
_WITH_COMPASS_POINT = rf"^[+-]?[\d.,{GROUP_SEPARATORS}]*\d\s?(?P<u>{NORTH_OR_EAST}|{SOUTH_OR_WEST})$"
CODE = r"^[+-]?0[\dxX]"  # 007 and 0x1f are identifiers: as numbers they would lose their form
_PADDED = r"^[+-]?0\d+$"  # a code even among decimals, unlike the measurement 007.5
_WHOLE_CODE = rf"{_PADDED}|^[+-]?\d{{19,}}$"
# How exports write the types that are not numbers or quoted strings.
_EXPORTED_FORMS = {
    ValueClass.BINARY: r"^0x(?:[0-9a-fA-F]{2})*$",
    ValueClass.DATE: r"^\d{4}-\d\d-\d\d$",
    ValueClass.TIMESTAMP: r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d+(?:Z|[+-]\d\d:\d\d)$",
}
BOOLEAN_LETTER = "^[tf]$"
_LETTER_NAME = re.compile(r"(?i)unit|uom|einheit|scale|sex|gender")  # here, t alone means tonnes
_INT32_MAX = (1 << 31) - 1
_INT64_DIGITS = 19
_PROBE_CELLS = 256


@dataclass(slots=True)
class CompassEvidence:
    """Statistics of the numbers in a column that end in what may be a point of the compass, as 70.5W does."""

    suffixes: set[str] = field(default_factory=set)
    largest: float = 0.0
    decimals: int = 0  # the most that a number has
    negative_example: str = ""  # a cell that ends in south or west

    @property
    def letters(self) -> set[str]:
        """The initials of the points, in lower case."""
        return {suffix.lstrip("°º").strip()[0].lower() for suffix in self.suffixes}

    def add(self, cells: Any, cell_format: CellFormat) -> None:
        cells = cells.filter(pc.match_substring_regex(cells, _WITH_COMPASS_POINT))
        if not len(cells):
            return
        self.suffixes.update(pc.unique(pc.struct_field(pc.extract_regex(cells, _WITH_COMPASS_POINT), "u")).to_pylist())
        self.negative_example = self.negative_example or _first_match(cells, rf"\d\s?{SOUTH_OR_WEST}$")
        numbers, _ = normalize_numbers(cells, replace(cell_format, unit="", has_hemispheres=True))
        self.largest = max(self.largest, pc.max(pc.abs(pc.cast(numbers, pa.float64()))).as_py() or 0)
        fractions = pc.replace_substring_regex(numbers, r"^[^.]*\.?(.*)$", r"\1")
        self.decimals = max(self.decimals, pc.max(pc.utf8_length(fractions)).as_py() or 0)


@dataclass(slots=True)
class ColumnEvidence:
    """Statistics for inferring the type of one column. Cells that mean "no value" among numbers are not counted."""

    cells: int = 0
    numbers: int = 0
    booleans: int = 0  # the words true and false
    letters: set[str] = field(default_factory=set)  # t and f, which are PostgreSQL's booleans, if they occur
    letter_cells: int = 0
    spellings: set[str] | None = field(default_factory=set)  # the distinct cells, while all may be dotted codes
    has_decimals: bool = False
    is_long: bool = False  # an integer exceeds INT32
    is_huge: bool = False  # an integer exceeds the range in which DOUBLE is exact
    has_codes: bool = False  # 007, or too many digits for a number
    is_single: bool = False  # a typed file declares the column as FLOAT
    in_quotes: int = 0
    needless_quotes: int = 0
    has_unquoted: bool = False  # unquoted cells occur among quoted ones
    has_decimal_point: bool = False  # a cell has an unambiguous decimal point
    has_decimal_comma: bool = False
    ambiguous_comma: str = ""  # an example such as 1,234
    ambiguous_point: str = ""
    units: set[str] = field(default_factory=set)
    compass: CompassEvidence = field(default_factory=CompassEvidence)
    non_numeric: int = 0
    non_numeric_examples: dict[str, int] = field(default_factory=dict)  # each with the row of its first occurrence
    has_na: bool = False  # the cell NA, which is also the code of a country and of a continent
    has_words: bool = False  # such as "error", which is an empty value only among numbers
    forms: tuple[ValueClass, ...] = tuple(_EXPORTED_FORMS)  # the export forms that every cell matches

    def add(self, column: Any, cell_format: CellFormat, first_row: int, separator: str) -> Any:
        """Update the statistics with one part of the column. If it is text of plain numbers, return those."""
        if column.null_count == len(column):
            return None
        if not pa.types.is_string(column.type):
            self._add_typed(column)
            return None
        self.forms = tuple(kind for kind in self.forms if _all_match(column, _EXPORTED_FORMS[kind]))
        self._add_spellings(column, cell_format)
        filled = replace_with_null(column, cell_format.nulls) if cell_format.nulls else column
        if filled.null_count == len(filled):
            return None
        if (numbers := self._try_add_plain(filled, cell_format)) is None:
            self._add_other(column, cell_format, first_row, separator)
        return numbers

    def _add_other(self, column: Any, cell_format: CellFormat, first_row: int, separator: str) -> None:
        in_quotes = pc.fill_null(pc.starts_with(column, QUOTE_MARK), False)
        if pc.any(in_quotes).as_py():
            self.in_quotes += int(pc.sum(in_quotes).as_py())
            self.has_unquoted |= pc.sum(in_quotes).as_py() < len(column) - column.null_count
            if not self.needless_quotes:
                quoted_cells = pc.filter(column, in_quotes)
                needs_quotes = pc.match_substring_regex(
                    quoted_cells, rf'[\r\n"]|{"[|]" if separator == "|" else separator}'
                )
                self.needless_quotes += int(pc.sum(pc.invert(needs_quotes)).as_py())
        cleaned = clean_numeric_cells(column, cell_format)
        if not self.has_na and cleaned.null_count > column.null_count and "NA" not in cell_format.nulls:
            self.has_na = bool(pc.any(pc.equal(trim_cells(column), "NA")).as_py())
        if cleaned.null_count == len(cleaned):
            words = replace_with_null(trim_cells(column), (*NO_VALUE, *cell_format.nulls))
            self.has_words = self.has_words or bool(pc.any(pc.match_substring_regex(words, r"\pL")).as_py())
        elif self._try_add_plain(cleaned, cell_format) is None:
            self._add_formatted(cleaned, cell_format, first_row)

    def _add_spellings(self, column: Any, cell_format: CellFormat) -> None:
        for cells in (column[:_PROBE_CELLS], column):  # most columns fail at once
            if self.spellings is None or (cells is column and not _has_point(column)):
                return
            distinct = pc.drop_null(clean_numeric_cells(pc.unique(cells), cell_format))
            if len(distinct) > DOTTED_CODES_MAX or not _all_match(distinct, DOTTED_CODE):
                self.spellings = None
            else:
                self.spellings |= set(distinct.to_pylist())
                self.spellings = self.spellings if len(self.spellings) <= DOTTED_CODES_MAX else None

    def _add_typed(self, column: Any) -> None:
        self.forms = ()
        self.spellings = None
        self.cells += len(column) - column.null_count
        if pa.types.is_boolean(column.type):
            self.booleans += len(column) - column.null_count
        elif pa.types.is_integer(column.type) or pa.types.is_floating(column.type):
            self.numbers += len(column) - column.null_count
            if column.type == pa.int64():
                self.is_long = True
                self._add_integers(column)
            self.has_decimals |= pa.types.is_floating(column.type)
            self.is_single |= column.type == pa.float32()
        else:
            self.has_codes = True  # timestamps other than the row's time are kept as strings

    def _try_add_plain(self, column: Any, cell_format: CellFormat) -> Any:
        """Count the cells and return their values if all are plain numbers (the fast path). Otherwise return None."""
        numbers = None if self.has_decimals else try_cast(column, pa.int64())
        if numbers is not None:
            self._add_integers(numbers)
            self.has_codes = self.has_codes or _any_match(_possible_codes(column), CODE)
        else:
            numbers = try_cast(column, pa.float64()) if cell_format.decimal == "." else None
            if numbers is None or pc.any(pc.is_nan(numbers)).as_py():
                return None
            self._add_decimals(column)
        count = len(column) - column.null_count
        self.cells += count
        self.numbers += count
        return numbers

    def _add_integers(self, integers: Any) -> None:
        extent = pc.min_max(integers).as_py()
        self.is_long |= extent["max"] > _INT32_MAX or extent["min"] < -_INT32_MAX - 1
        self.is_huge |= max(extent["max"], -extent["min"]) > 1 << 53

    def _add_decimals(self, strings: Any) -> None:
        self.has_codes = self.has_codes or _any_match(_possible_codes(strings, or_long=True), _WHOLE_CODE)
        self.has_decimals = True
        self.has_decimal_point = self.has_decimal_point or _any_match(strings, _CERTAIN_POINT)
        if not self.has_decimal_point and not self.ambiguous_point:
            self.ambiguous_point = _first_match(strings, _AMBIGUOUS_POINT)

    def _add_formatted(self, cleaned: Any, cell_format: CellFormat, first_row: int) -> None:
        encoded = pc.dictionary_encode(cleaned)  # patterns are slow, and text recurs
        distinct = encoded.dictionary
        plain, is_distinct_number = normalize_numbers(distinct, cell_format)
        is_number = is_distinct_number.take(encoded.indices)
        count, numbers = len(cleaned) - cleaned.null_count, int(pc.sum(is_number).as_py() or 0)
        self.cells += count
        self.numbers += numbers
        if numbers < count or cell_format.unit or cell_format.has_hemispheres:
            self.compass.add(distinct, cell_format)
        with_separators = pc.filter(distinct, pc.match_substring_regex(distinct, r"^[^a-zA-Z]*\d[.,]\d"))
        if len(with_separators):
            # After groups such as 1 234, a comma or a point can only be the decimal sign, as it is after 1000.
            digits = normalize_digits(with_separators, cell_format)
            ungrouped = pc.replace_substring_regex(digits, rf"^[+-]?{_GROUPED}", "1000")
            self.has_decimal_comma = self.has_decimal_comma or bool(
                pc.any(pc.match_substring_regex(ungrouped, _CERTAIN_COMMA)).as_py()
            )
            self.has_decimal_point = self.has_decimal_point or bool(
                pc.any(pc.match_substring_regex(ungrouped, _CERTAIN_POINT)).as_py()
            )
            self.ambiguous_comma = self.ambiguous_comma or _first_match(digits, _AMBIGUOUS_COMMA)
            self.ambiguous_point = self.ambiguous_point or _first_match(digits, _AMBIGUOUS_POINT)
        if numbers:
            self.has_codes = self.has_codes or _any_match(distinct, _PADDED)
            integers = try_cast(plain, pa.int64())
            if integers is None:
                self.has_decimals = True
            else:
                self._add_integers(integers)
        if numbers < count:
            is_boolean = pc.match_substring_regex(distinct, r"^(?i:true|false)$")
            self.booleans += int(pc.sum(is_boolean.take(encoded.indices)).as_py())
            is_letter = pc.match_substring_regex(distinct, BOOLEAN_LETTER)
            self.letters |= set(distinct.filter(is_letter).to_pylist())
            self.letter_cells += int(pc.sum(is_letter.take(encoded.indices)).as_py())
            self._add_non_numeric(cleaned, is_number, count - numbers, first_row)

    def _add_non_numeric(self, cleaned: Any, is_number: Any, count: int, first_row: int) -> None:
        """Record the cells that are not numbers, with examples and any units of measure in them."""
        rows = np.flatnonzero(~np.asarray(pc.fill_null(is_number, True).to_numpy(zero_copy_only=False), np.bool_))
        cells = cleaned.take(pa.array(rows))
        self.non_numeric += count
        if len(self.non_numeric_examples) < NON_NUMERIC_EXAMPLES_MAX:
            sample = cells[:10_000]
            for word in pc.unique(sample).to_pylist()[: NON_NUMERIC_EXAMPLES_MAX - len(self.non_numeric_examples)]:
                self.non_numeric_examples.setdefault(word, first_row + int(rows[pc.index(sample, word).as_py()]))
        units = pc.struct_field(pc.extract_regex(pc.unique(cells[:10_000]), _WITH_UNIT), "u")
        self.units |= (
            set(pc.unique(pc.fill_null(units, "")).to_pylist()) if len(self.units) < NON_NUMERIC_EXAMPLES_MAX else set()
        )

    @property
    def unit(self) -> str:
        """The unit of measure that ends all of the column's non-numeric cells, such as `°C`; "" if there is none."""
        return next(iter(self.units)) if len(self.units) == 1 else ""

    @property
    def is_mostly_numbers(self) -> bool:
        """True if all but a few cells are numbers, so that the rest could be either strings or missing values."""
        if self.needless_quotes and self.numbers <= self.in_quotes and self.has_unquoted:
            return False  # the numbers were quoted to mark them as strings
        return bool(self.non_numeric) and self.cells >= 5 and self.non_numeric * 5 <= self.cells and not self.has_codes

    def classes(self, header: str) -> set[ValueClass]:
        """Return the kinds of value (boolean, integer, text and so on) in the column; none if it is empty."""
        if self.letter_cells == self.cells > 0 and (len(self.letters) > 1 or not _LETTER_NAME.search(header)):
            return {ValueClass.BOOLEAN}
        spellings = self.spellings or set()
        recurs = 2 * len(spellings) <= self.cells and not is_value_name(header)
        if self.has_decimal_point and (recurs or is_code_name(header)) and are_dotted_codes(spellings):
            return {ValueClass.TEXT}
        seen = {
            ValueClass.BOOLEAN: self.booleans,
            ValueClass.LONG if self.is_long else ValueClass.INTEGER: self.numbers and not self.has_decimals,
            ValueClass.SINGLE if self.is_single else ValueClass.FLOATING: self.has_decimals,
            ValueClass.TEXT: self.has_codes or self.non_numeric > self.booleans or (self.has_words and not self.cells),
        }
        return {value_class for value_class, is_seen in seen.items() if is_seen}


def _possible_codes(numbers: Any, *, or_long: bool = False) -> Any:
    """Return the numbers that start with a zero and no decimal point, and perhaps long ones. Patterns are slow."""
    _, offsets, data = numbers.buffers()
    bounds = np.frombuffer(offsets, np.int32, len(numbers) + 1, 4 * numbers.offset)
    text = np.frombuffer(data, np.uint8)
    first = text.take(bounds[:-1], mode="clip")
    rows = np.flatnonzero(first <= ord("0"))  # also a sign
    starts = bounds.take(rows) + (first.take(rows) < ord("."))
    is_zero = text.take(starts, mode="clip") == ord("0")
    rows = rows[is_zero & (text.take(starts + 1, mode="clip") != ord(".")) & (starts + 1 < bounds.take(rows + 1))]
    if or_long and np.diff(bounds).max() >= _INT64_DIGITS:
        long_rows = np.flatnonzero(np.diff(bounds) >= _INT64_DIGITS)
        rows = np.append(rows, long_rows[~to_mask(pc.match_substring(numbers.take(long_rows), "."))])
    return numbers.take(rows)


def _has_point(cells: Any) -> bool:
    data = cells.buffers()[2]
    return data is not None and bool((np.frombuffer(data, np.uint8) == ord(".")).any())


def _all_match(cells: Any, pattern: str) -> bool:
    """Return whether all cells match a pattern. A few are tried first, because most columns fail at once."""
    return all(pc.all(pc.match_substring_regex(sample, pattern)).as_py() is not False for sample in (cells[:16], cells))


def _any_match(cells: Any, pattern: str) -> bool:
    """Return whether any cell matches a pattern. A few are tried first, because one of them usually does."""
    samples = (cells[:_PROBE_CELLS], cells[_PROBE_CELLS:])
    return any(len(sample) and pc.any(pc.match_substring_regex(sample, pattern)).as_py() for sample in samples)


def _first_match(strings: Any, pattern: str) -> str:
    matches = pc.filter(strings, pc.fill_null(pc.match_substring_regex(strings, pattern), False))
    return str(matches[0].as_py()) if len(matches) else ""
