"""Parses cells into numbers, booleans and strings, including localized numbers and words that mean "no value"."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.formulas import unescape_formulas
from iotdb_cluster.cli.import_export.files.records import MARK, quoted, unmarked
from iotdb_cluster.common.columns import BoolArray, Column, DataType, TextColumn

# These mean null in every column, unless they are quoted in a column of strings.
NO_VALUE = (
    *("#N/A", "#NA", "#DIV/0!", "#VALUE!", "#REF!", "#NAME?", "#NUM!", "#NULL!", "<NA>", "\\N"),
    *("N/A", "n/a", "NA", "na", "n.a.", "N.A.", "NULL", "null", "Null", "NaN", "nan", "NAN", "-nan"),
)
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
_PROBE = 16
INFINITE = r"^[+-]?(?:inf|Infinity|INF|∞)$"


def _number_pattern(decimal: str) -> str:
    """Return a regular expression for numbers with this decimal separator and optional thousands separators."""
    point, group = (r"\.", ",") if decimal == "." else (",", r"\.")
    whole = rf"(?:\d{{1,3}}(?:[{group}{GROUP_SEPARATORS}]\d{{3}})+|\d+)"
    return rf"{_SIGNED}(?:{whole}(?:{point}\d*)?|{point}\d+){_EXPONENT}"


NUMBERS = {decimal: _number_pattern(decimal) for decimal in ".,"}


@dataclass(frozen=True, slots=True)
class Reading:
    """The format of a column's cells: decimal separator, unit of measure, null words and quoting."""

    decimal: str = "."
    unit: str = ""  # the unit of measure that follows each number
    nulls: tuple[str, ...] = ()  # additional words that mean null
    nan: bool = False  # NaN is a value, as in exported files
    quotes_tell: bool = True  # a quoted cell is a string, even if it is empty
    formulas: bool = False  # strings may have the escape of `formulas`


@lru_cache(maxsize=256)
def _words(words: tuple[str, ...]) -> Any:
    return pa.array(sorted(set(words)), pa.string())


def trimmed(column: Any) -> Any:
    return pc.utf8_trim(unmarked(column), characters=_BLANKS)


def without(column: Any, words: tuple[str, ...]) -> Any:
    """Return the column with null in place of every cell that equals one of `words`."""
    found = pc.is_in(column, value_set=_words(words))
    return pc.if_else(found, pa.scalar(None, pa.string()), column) if pc.any(found).as_py() else column


def cast(column: Any, kind: Any) -> Any:
    """Cast an Arrow column, or return None if any cell does not convert.

    A few cells are tried first, because Arrow builds an error message for each one that fails.
    """
    if len(column) > _PROBE and cast(column[:_PROBE], kind) is None:
        return None
    try:
        return pc.cast(column, kind)
    except pa.ArrowInvalid:
        return None


def bare(column: Any, reading: Reading) -> Any:
    """Trim the cells, and replace with null the words that mean "no value" in a numeric column."""
    usual = tuple(word for word in NO_VALUE if word != "NaN") if reading.nan else NO_VALUE
    return without(trimmed(column), (*usual, *NO_NUMBER, *reading.nulls))


def signed_digits(cells: Any, reading: Reading) -> Any:
    """Remove the unit, and write digits, blanks and negative signs in their ASCII forms."""
    if reading.unit:
        cells = pc.utf8_trim(pc.replace_substring(cells, reading.unit, ""), characters=_BLANKS)
    cells = pc.replace_substring(pc.utf8_normalize(cells, form="NFKC"), "−", "-")
    return pc.replace_substring_regex(cells, r"^\((.*\d.*)\)$|^([^-].*)-$", r"-\1\2")


def plain_numbers(cells: Any, reading: Reading) -> tuple[Any, Any]:
    """Rewrite localized numbers in the form that Arrow parses.

    Return the strings, with null for non-numbers, and a mask of the numbers, which is null for null cells.
    """
    cells = signed_digits(cells, reading)
    infinite = pc.match_substring_regex(cells, INFINITE)
    is_number = pc.or_(pc.match_substring_regex(cells, NUMBERS[reading.decimal]), infinite)
    if reading.nan:
        is_number = pc.or_(is_number, pc.equal(cells, "NaN"))
    kept = pc.if_else(is_number, cells, pa.scalar(None, pa.string()))
    kept = pc.replace_substring_regex(kept, rf"^\+|[{GROUP_SEPARATORS}{',' if reading.decimal == '.' else '.'}]", "")
    kept = pc.replace_substring(kept, ",", ".") if reading.decimal == "," else kept
    return pc.replace_substring(kept, "∞", "inf"), is_number


def _filled(column: Any, dtype: Any) -> np.ndarray[Any, Any]:
    """Convert an Arrow column to a NumPy array, with zero for null."""
    found = pc.fill_null(column, False if dtype == np.bool_ else 0) if column.null_count else column
    return np.asarray(found.to_numpy(zero_copy_only=False), dtype)


def flags(column: Any) -> BoolArray:
    """Convert an Arrow boolean array to a NumPy mask, with False for null."""
    return np.array(pc.fill_null(column, False).to_numpy(zero_copy_only=False), np.bool_)


def _mask(column: Any) -> BoolArray:
    return np.asarray(pc.is_valid(column).to_numpy(zero_copy_only=False), np.bool_)


def column_of(cells: Any, kind: DataType, reading: Reading) -> tuple[Column, BoolArray | None]:
    """Parse cells into a column of one type. Return it with a mask of invalid cells, or None if all are valid."""
    if not pa.types.is_string(cells.type):
        found = None if reading.nulls else _of_typed(cells, kind)
        if found is not None:
            return found, None
        cells = unmarked(cells) if pa.types.is_binary(cells.type) else pc.cast(cells, pa.string())
        reading = replace(reading, decimal=".", nan=True)
    if kind is DataType.TEXT:
        return _texts(cells, reading), None
    if kind is DataType.BOOLEAN:
        return _booleans(bare(cells, reading))
    target = {DataType.FLOAT: pa.float32(), DataType.DOUBLE: pa.float64()}.get(kind, pa.int64())
    is_whole = target == pa.int64()
    cells = without(cells, reading.nulls) if reading.nulls else cells
    found = cast(cells, target) if not reading.unit and reading.decimal == "." else None
    wrong = None
    if found is None or (not is_whole and np.isnan(_filled(found, kind.dtype)).any()):
        known = bare(cells, reading)
        texts, is_number = plain_numbers(known, reading)
        if is_whole:
            texts, fits = _whole(texts)
            is_number = pc.and_(is_number, fits)
        elif reading.quotes_tell and "NaN" not in reading.nulls:
            # Quotes distinguish the value NaN from the word for a missing value.
            texts = pc.if_else(pc.equal(cells, MARK + "NaN"), "NaN", texts)
        wrong = ~np.asarray(pc.fill_null(is_number, True).to_numpy(zero_copy_only=False), np.bool_)
        found = pc.cast(texts, target)
    values = _filled(found, np.int64 if is_whole else kind.dtype)
    valid = _mask(found) if found.null_count else None
    beyond = (values > 0x7FFF_FFFF) | (values < -0x8000_0000) if kind is DataType.INT32 else np.isinf(values)
    if beyond.any():
        if not is_whole:  # a number that is too large became infinite
            beyond &= flags(pc.match_substring_regex(cells, r"\d"))
        wrong = beyond if wrong is None else wrong | beyond
    return Column(kind, values.astype(kind.dtype), valid), wrong


_ARROW = {
    DataType.BOOLEAN: pa.bool_(),
    DataType.INT32: pa.int32(),
    DataType.INT64: pa.int64(),
    DataType.FLOAT: pa.float32(),
    DataType.DOUBLE: pa.float64(),
}


def _of_typed(cells: Any, kind: DataType) -> Column | None:
    """Cast the numbers or booleans of a typed file directly. Return None if any does not fit the type."""
    if kind is DataType.TEXT or pa.types.is_boolean(cells.type) != (kind is DataType.BOOLEAN):
        return None
    if pa.types.is_timestamp(cells.type) or pa.types.is_binary(cells.type):
        return None
    found = cast(cells, _ARROW[kind])
    if found is None or (kind is DataType.FLOAT and cells.type != pa.float32() and pc.any(pc.is_inf(found)).as_py()):
        return None
    return Column(kind, _filled(found, kind.dtype), _mask(found) if found.null_count else None)


def _whole(texts: Any) -> tuple[Any, Any]:
    """Rewrite numbers such as `20.0` as INT64 strings, or null if they do not fit. Also return which ones fit."""
    texts = pc.replace_substring_regex(texts, r"^(-?\d+)\.0*$", r"\1")
    fits = pc.match_substring_regex(texts, r"^-?0*\d{1,18}$")
    if not pc.all(fits).as_py():
        digits = pc.replace_substring_regex(texts, r"^-?0*", "")
        long = pc.match_substring_regex(digits, r"^\d{19}$")
        fits = pc.or_(fits, pc.and_(long, pc.less_equal(digits, _INT64_MAX)))
        fits = pc.or_(fits, pc.equal(texts, f"-{1 << 63}"))
    return pc.if_else(fits, texts, pa.scalar(None, pa.string())), fits


def _booleans(known: Any) -> tuple[Column, BoolArray | None]:
    words = pc.utf8_lower(known)
    true = pc.is_in(words, value_set=_words(TRUE))
    right = pc.or_(true, pc.is_in(words, value_set=_words(FALSE)))
    valid = _mask(known)
    wrong = valid & ~np.asarray(right.to_numpy(zero_copy_only=False), np.bool_)
    values = np.asarray(true.to_numpy(zero_copy_only=False), np.bool_)
    return Column(DataType.BOOLEAN, values, None if valid.all() else valid), wrong


def texts_of(cells: Any, reading: Reading) -> Any:
    """Return the strings to store. Quoted cells are kept verbatim; others are trimmed, and null words become null."""
    in_quotes = quoted(cells)
    texts = without(pc.utf8_trim(cells, characters=_BLANKS), (*NO_VALUE, "", *reading.nulls))
    if in_quotes is not None:
        # A file that quotes every field also quotes its empty values. An export never writes words for them.
        empty = () if reading.quotes_tell else ("",) if reading.nan else (*NO_VALUE, "")
        texts = pc.if_else(in_quotes, without(unmarked(cells), (*empty, *reading.nulls)), texts)
    return unescape_formulas(texts) if reading.formulas else texts


def _texts(cells: Any, reading: Reading) -> Column:
    return text_column(texts_of(cells, reading))


def text_column(found: Any) -> Column:
    """Convert an Arrow array of strings to a TEXT column."""
    valid = _mask(found) if found.null_count else None
    found = pc.fill_null(found, "") if found.null_count else found
    _, ends, data = found.buffers()
    wide = pa.types.is_large_string(found.type)
    offsets = np.frombuffer(ends, np.int64 if wide else np.int32)[found.offset : found.offset + len(found) + 1]
    return Column(
        DataType.TEXT, TextColumn(offsets.astype(np.int64), b"" if data is None else data.to_pybytes()), valid
    )
