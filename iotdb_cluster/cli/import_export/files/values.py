"""Parses cells into numbers, booleans and strings, including localized numbers and words that mean "no value"."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.formulas import unescape_formulas
from iotdb_cluster.cli.import_export.files.records import QUOTE_MARK, contiguous, plain_strings, quoted_mask
from iotdb_cluster.common.columns import BoolArray, Column, TextColumn
from iotdb_cluster.common.value_types import DataType

# These are no words, so they mean null even in a column of strings, unless they are quoted there.
NULL_MARKS = ("#N/A", "#NA", "#DIV/0!", "#VALUE!", "#REF!", "#NAME?", "#NUM!", "#NULL!", "<NA>", "\\N")
# These mean null in a column of any type other than strings. Among strings, NA may be a region or a name.
NO_VALUE = (*NULL_MARKS, "N/A", "n/a", "NA", "na", "n.a.", "N.A.", "NULL", "null", "Null", "NaN", "nan", "NAN", "-nan")
# These also mean null in a column of numbers or booleans.
NO_NUMBER = (
    *("", "-", "--", "---", "----", "–", "—", "?", ".", "#", "None", "none", "NONE", "nil", "missing", "Missing"),
    *(
        "unavailable",
        "unknown",
        "Unknown",
        "undefined",
        "No Data",
        "no data",
        "NoData",
        "nodata",
        "ERR",
        "Error",
        "error",
    ),
)
TRUE, FALSE = ("true", "1", "yes", "on", "t", "y"), ("false", "0", "no", "off", "f", "n")
_BLANKS = " \t\u00a0\u2007\u202f\u3000"
GROUP_SEPARATORS = "'’ \\x{a0}\\x{2009}\\x{202f}"
_INT64_MAX = str((1 << 63) - 1)
_SIGNED = r"^[+-]?"
_EXPONENT = r"(?:[eE][+-]?\d+)?$"
_PROBE_CELLS = 16
INFINITE = r"^[+-]?(?:inf|Infinity|INF|∞)$"
NORTH_OR_EAST = r"[°º]?\s?(?i:n|e|north|east)"
SOUTH_OR_WEST = r"[°º]?\s?(?i:s|w|south|west)"


def _number_pattern(decimal: str) -> str:
    """Return a regular expression for numbers with this decimal separator and optional thousands separators."""
    point, group = (r"\.", ",") if decimal == "." else (",", r"\.")
    whole = rf"(?:\d{{1,3}}(?:[{group}{GROUP_SEPARATORS}]\d{{3}})+|\d+)"
    return rf"{_SIGNED}(?:{whole}(?:{point}\d*)?|{point}\d+){_EXPONENT}"


NUMBERS = {decimal: _number_pattern(decimal) for decimal in ".,"}


@dataclass(frozen=True, slots=True)
class CellFormat:
    """The format of a column's cells: decimal separator, unit of measure, null words and quoting."""

    decimal: str = "."
    unit: str = ""  # the unit of measure that follows each number
    nulls: tuple[str, ...] = ()  # additional words that mean null
    nan_is_value: bool = False  # NaN is a value, as in exported files
    quotes_mark_strings: bool = True  # a quoted cell is a string, even if it is empty
    unquoted_nulls: tuple[str, ...] = NULL_MARKS  # these mean null among strings, unless they are quoted
    formulas: bool = False  # strings may have the escape of `formulas`
    has_hemispheres: bool = False  # a point of the compass follows each number; south and west are negative


@lru_cache(maxsize=256)
def _word_set(words: tuple[str, ...]) -> Any:
    return pa.array(sorted(set(words)), pa.string())


def trim_cells(column: Any) -> Any:
    return pc.utf8_trim(plain_strings(column), characters=_BLANKS)


def replace_with_null(column: Any, words: tuple[str, ...]) -> Any:
    """Return the column with null in place of every cell that equals one of `words`."""
    matches = pc.is_in(column, value_set=_word_set(words))
    return pc.if_else(matches, pa.scalar(None, pa.string()), column) if pc.any(matches).as_py() else column


def try_cast(column: Any, data_type: Any) -> Any:
    """Cast an Arrow column, or return None if any cell does not convert.

    A few cells are tried first, because Arrow builds an error message for each one that fails.
    """
    if len(column) > _PROBE_CELLS and try_cast(column[:_PROBE_CELLS], data_type) is None:
        return None
    try:
        return pc.cast(column, data_type)
    except pa.ArrowInvalid:
        return None


def _unescaped(strings: Any, cell_format: CellFormat) -> Any:
    return unescape_formulas(strings) if cell_format.formulas else strings


def clean_numeric_cells(column: Any, cell_format: CellFormat) -> Any:
    """Trim the cells, and replace with null the words that mean "no value" in a numeric column."""
    null_words = tuple(word for word in NO_VALUE if word != "NaN") if cell_format.nan_is_value else NO_VALUE
    return replace_with_null(_unescaped(trim_cells(column), cell_format), (*null_words, *NO_NUMBER, *cell_format.nulls))


def normalize_digits(cells: Any, cell_format: CellFormat) -> Any:
    """Remove the unit, and write digits, blanks and negative signs in their ASCII forms."""
    if cell_format.has_hemispheres:
        cells = pc.replace_substring_regex(cells, rf"^[+-]?(.*\d)\s?{SOUTH_OR_WEST}$", r"-\1")
        cells = pc.replace_substring_regex(cells, rf"(\d)\s?{NORTH_OR_EAST}$", r"\1")
    if cell_format.unit:
        cells = pc.utf8_trim(pc.replace_substring(cells, cell_format.unit, ""), characters=_BLANKS)
    cells = pc.replace_substring(pc.utf8_normalize(cells, form="NFKC"), "−", "-")
    return pc.replace_substring_regex(cells, r"^\((.*\d.*)\)$|^([^-].*)-$", r"-\1\2")


def normalize_numbers(cells: Any, cell_format: CellFormat) -> tuple[Any, Any]:
    """Rewrite localized numbers in the form that Arrow parses.

    Return the strings, with null for non-numbers, and a mask of the numbers, which is null for null cells.
    """
    cells = normalize_digits(cells, cell_format)
    infinite = pc.match_substring_regex(cells, INFINITE)
    is_number = pc.or_(pc.match_substring_regex(cells, NUMBERS[cell_format.decimal]), infinite)
    if cell_format.nan_is_value:
        is_number = pc.or_(is_number, pc.equal(cells, "NaN"))
    numbers = pc.if_else(is_number, cells, pa.scalar(None, pa.string()))
    numbers = pc.replace_substring_regex(
        numbers, rf"^\+|[{GROUP_SEPARATORS}{',' if cell_format.decimal == '.' else '.'}]", ""
    )
    numbers = pc.replace_substring(numbers, ",", ".") if cell_format.decimal == "," else numbers
    return pc.replace_substring(numbers, "∞", "inf"), is_number


def _to_numpy(column: Any, dtype: Any) -> np.ndarray[Any, Any]:
    """Convert an Arrow column to a NumPy array, with zero for null."""
    filled = pc.fill_null(column, False if dtype == np.bool_ else 0) if column.null_count else column
    return np.asarray(filled.to_numpy(zero_copy_only=False), dtype)


def to_mask(column: Any) -> BoolArray:
    """Convert an Arrow boolean array to a NumPy mask, with False for null."""
    filled = contiguous(pc.fill_null(column, False) if column.null_count else column)
    bits = np.frombuffer(filled.buffers()[1] or b"", np.uint8)
    return np.unpackbits(bits, count=filled.offset + len(filled), bitorder="little")[filled.offset :].view(np.bool_)


def _valid_mask(column: Any) -> BoolArray:
    return np.asarray(pc.is_valid(column).to_numpy(zero_copy_only=False), np.bool_)


def parse_column(cells: Any, data_type: DataType, cell_format: CellFormat) -> tuple[Column, BoolArray | None]:
    """Parse cells into a column of one type. Return it with a mask of invalid cells, or None if all are valid."""
    if not pa.types.is_string(cells.type):
        converted = None if cell_format.nulls else _cast_typed(cells, data_type)
        if converted is not None:
            return converted, None
        cells = plain_strings(cells)
        cell_format = replace(cell_format, decimal=".", nan_is_value=True)
    if data_type is DataType.TEXT:
        return _parse_strings(cells, cell_format), None
    if data_type is DataType.BOOLEAN:
        return _parse_booleans(clean_numeric_cells(cells, cell_format))
    target = {DataType.FLOAT: pa.float32(), DataType.DOUBLE: pa.float64()}.get(data_type, pa.int64())
    is_integer = target == pa.int64()
    cells = replace_with_null(cells, cell_format.nulls) if cell_format.nulls else cells
    converted = try_cast(cells, target) if not cell_format.unit and cell_format.decimal == "." else None
    invalid = None
    if converted is None or (not is_integer and np.isnan(_to_numpy(converted, data_type.dtype)).any()):
        cleaned = clean_numeric_cells(cells, cell_format)
        strings, is_number = normalize_numbers(cleaned, cell_format)
        if is_integer:
            strings, fits = _integer_strings(strings)
            is_number = pc.and_kleene(is_number, fits)  # `fits` is null for a word, which is not an empty cell
        elif cell_format.quotes_mark_strings and "NaN" not in cell_format.nulls:
            # Quotes distinguish the value NaN from the word for a missing value.
            strings = pc.if_else(pc.equal(cells, QUOTE_MARK + "NaN"), "NaN", strings)
        invalid = ~np.asarray(pc.fill_null(is_number, True).to_numpy(zero_copy_only=False), np.bool_)
        converted = pc.cast(strings, target)
    values = _to_numpy(converted, np.int64 if is_integer else data_type.dtype)
    valid = _valid_mask(converted) if converted.null_count else None
    out_of_range = (values > 0x7FFF_FFFF) | (values < -0x8000_0000) if data_type is DataType.INT32 else np.isinf(values)
    if out_of_range.any():
        if not is_integer:  # a number that is too large became infinite
            out_of_range &= to_mask(pc.match_substring_regex(cells, r"\d"))
        invalid = out_of_range if invalid is None else invalid | out_of_range
    return Column(data_type, values.astype(data_type.dtype, copy=False), valid), invalid


_ARROW = {
    DataType.BOOLEAN: pa.bool_(),
    DataType.INT32: pa.int32(),
    DataType.INT64: pa.int64(),
    DataType.FLOAT: pa.float32(),
    DataType.DOUBLE: pa.float64(),
}


def _cast_typed(cells: Any, data_type: DataType) -> Column | None:
    """Cast the numbers or booleans of a typed file directly. Return None if any does not fit the type."""
    if data_type is DataType.TEXT or pa.types.is_boolean(cells.type) != (data_type is DataType.BOOLEAN):
        return None
    if pa.types.is_timestamp(cells.type) or pa.types.is_binary(cells.type):
        return None
    converted = try_cast(cells, _ARROW[data_type])
    if converted is None or (
        data_type is DataType.FLOAT and cells.type != pa.float32() and pc.any(pc.is_inf(converted)).as_py()
    ):
        return None
    return Column(
        data_type, _to_numpy(converted, data_type.dtype), _valid_mask(converted) if converted.null_count else None
    )


def _integer_strings(strings: Any) -> tuple[Any, Any]:
    """Rewrite numbers such as `20.0` as INT64 strings, or null if they do not fit. Also return which ones fit."""
    strings = pc.replace_substring_regex(strings, r"^(-?\d+)\.0*$", r"\1")
    fits = pc.match_substring_regex(strings, r"^-?0*\d{1,18}$")
    if not pc.all(fits).as_py():
        digits = pc.replace_substring_regex(strings, r"^-?0*", "")
        long = pc.match_substring_regex(digits, r"^\d{19}$")
        fits = pc.or_(fits, pc.and_(long, pc.less_equal(digits, _INT64_MAX)))
        fits = pc.or_(fits, pc.equal(strings, f"-{1 << 63}"))
    return pc.if_else(fits, strings, pa.scalar(None, pa.string())), fits


def _parse_booleans(cleaned: Any) -> tuple[Column, BoolArray | None]:
    words = pc.utf8_lower(cleaned)
    true = pc.is_in(words, value_set=_word_set(TRUE))
    is_boolean = pc.or_(true, pc.is_in(words, value_set=_word_set(FALSE)))
    valid = _valid_mask(cleaned)
    invalid = valid & ~np.asarray(is_boolean.to_numpy(zero_copy_only=False), np.bool_)
    values = np.asarray(true.to_numpy(zero_copy_only=False), np.bool_)
    return Column(DataType.BOOLEAN, values, None if valid.all() else valid), invalid


def clean_strings(cells: Any, cell_format: CellFormat) -> Any:
    """Return the strings to store. Quoted cells are kept verbatim; others are trimmed, and may mean null."""
    in_quotes = quoted_mask(cells)
    trimmed = _unescaped(pc.utf8_trim(cells, characters=_BLANKS), cell_format)
    strings = replace_with_null(trimmed, (*cell_format.unquoted_nulls, "", *cell_format.nulls))
    if in_quotes is not None:
        # A file that quotes every field also quotes its empty values. An export never writes words for them.
        empty = () if cell_format.quotes_mark_strings else ("",) if cell_format.nan_is_value else (*NULL_MARKS, "")
        verbatim = _unescaped(plain_strings(cells), cell_format)
        strings = pc.if_else(in_quotes, replace_with_null(verbatim, (*empty, *cell_format.nulls)), strings)
    return strings


def _parse_strings(cells: Any, cell_format: CellFormat) -> Column:
    return text_column(clean_strings(cells, cell_format))


def text_column(strings: Any) -> Column:
    """Convert an Arrow array of strings to a TEXT column."""
    valid = _valid_mask(strings) if strings.null_count else None
    strings = pc.fill_null(strings, "") if strings.null_count else strings
    _, ends, data = strings.buffers()
    wide = pa.types.is_large_string(strings.type)
    offsets = np.frombuffer(ends, np.int64 if wide else np.int32)[strings.offset : strings.offset + len(strings) + 1]
    return Column(
        DataType.TEXT, TextColumn(offsets.astype(np.int64), b"" if data is None else data.to_pybytes()), valid
    )


def blank_rows(columns: Sequence[Any]) -> BoolArray:
    """Find rows in which every cell is empty, as spreadsheets leave them below a table."""
    blank = np.ones(len(columns[0]), np.bool_)
    for column in columns:
        blank &= ~to_mask(pc.not_equal(trim_cells(column), ""))
    return blank
