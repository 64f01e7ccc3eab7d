"""The text format of each type."""

from __future__ import annotations

from datetime import tzinfo

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from iotdb_cluster.common.postgres.doubles import MIDPOINT_RANGE, large_double_text
from iotdb_cluster.server.postgres.formats import buffers, times
from iotdb_cluster.server.postgres.formats.buffers import STRING, choose, concatenate

# The decimal exponents at which Arrow's notation differs from PostgreSQL's, by the width of the type.
_DIFFERING_EXPONENTS = {4: (*range(-9, -4), *range(6, 10)), 8: (*range(-9, -4), *range(10, 15))}
_PLAIN_BELOW = {4: 1e6, 8: 1e10}  # from 1e-4 up to this, the notations agree
_NEEDS_QUOTES = r'(?i)^$|^null$|[{},"\\ \t\n\r\v\f]'


def text_values(array: pa.Array, zone: tzinfo) -> pa.Array:
    """Format a column as strings. Nulls stay null."""
    if pa.types.is_dictionary(array.type):
        array = array.dictionary_decode()
    if array.null_count == len(array):
        return pa.nulls(len(array), STRING)
    strings = _format(array, zone)
    if strings.null_count != array.null_count:
        return pc.if_else(array.is_valid(), strings, pa.nulls(1, STRING)[0])
    return strings


def _format(array: pa.Array, zone: tzinfo) -> pa.Array:
    kind = array.type
    if pa.types.is_floating(kind):
        return _floats(array)
    if pa.types.is_boolean(kind):
        return choose(buffers.flags_of(array), "t", "f")
    if pa.types.is_timestamp(kind):
        return times.timestamps(buffers.numbers_of(array, np.int64), zone if kind.tz else None)
    if pa.types.is_date(kind):
        return times.dates(buffers.numbers_of(array, np.int32).astype(np.int64))
    if pa.types.is_time(kind):
        return times.clock_times(buffers.numbers_of(array, np.int64))
    if pa.types.is_struct(kind):
        return times.intervals(*buffers.interval_fields(array))
    if pa.types.is_large_binary(kind):
        sizes = 2 * np.diff(buffers.offsets_of(array))
        return concatenate("\\x", buffers.split_bytes(buffers.bytes_of(array).hex().encode(), sizes))
    if pa.types.is_large_list(kind):
        items = text_values(buffers.list_elements(array), zone)
        quoted = concatenate('"', pc.replace_substring(pc.replace_substring(items, "\\", "\\\\"), '"', '\\"'), '"')
        items = pc.if_else(pc.match_substring_regex(items, _NEEDS_QUOTES), quoted, items)
        return concatenate("{", buffers.join_elements(array, pc.coalesce(items, buffers.operand("NULL")), ","), "}")
    return array.cast(STRING)


def _avoid_real_midpoints(strings: pa.Array, reals: NDArray[np.float32]) -> pa.Array:
    """Add digits to the texts that lie halfway between two reals, which Arrow allows and PostgreSQL does not."""

    def is_nearest(numbers: NDArray[np.float64]) -> NDArray[np.bool_]:
        below, above = (np.nextafter(numbers, side).astype(np.float32) for side in (-np.inf, np.inf))
        return np.asarray((below == reals) & (above == reals))

    with np.errstate(all="ignore"):
        exact, shown = reals.astype(np.float64), buffers.numbers_of(strings.cast(pa.float64()), np.float64)
        is_midpoint = ~is_nearest(shown) & (np.abs(exact) >= 2**24)
        magnitudes = np.floor(np.log10(np.abs(exact)))
        for digits in (9, 8, 7):
            unit = 10 ** np.maximum(magnitudes + 1 - digits, 0)
            rounded = np.round(exact / unit) * unit
            shown = np.where(is_nearest(rounded), rounded, shown)
    return pc.replace_with_mask(
        strings, buffers.arrow_array(is_midpoint), buffers.arrow_array(shown[is_midpoint]).cast(STRING)
    )


def _avoid_double_midpoints(strings: pa.Array, doubles: NDArray[np.float64], large_rows: NDArray[np.int64]) -> pa.Array:
    """Replace the texts of large doubles that lie halfway between two doubles."""
    parts = pc.extract_regex(
        pc.replace_substring(strings.take(buffers.arrow_array(large_rows)), ".", ""),
        r"(?P<digits>\d+)e\+(?P<exponent>\d+)",
    )
    columns = parts.field(0), pc.binary_length(parts.field(0)), parts.field(1)
    digits, count, exponent = (buffers.numbers_of(column.cast(pa.int64()), np.int64) for column in columns)
    odd_part = digits // (digits & -digits) * 5.0 ** (exponent + 1 - count)
    is_midpoint = np.zeros(len(doubles), np.bool_)
    is_midpoint[large_rows] = (odd_part >= 2**53) & (odd_part <= 2**54)  # one bit more than a double has
    corrected = [large_double_text(number) for number in doubles[is_midpoint].tolist()]
    replacements = buffers.split_bytes("".join(corrected).encode(), np.fromiter(map(len, corrected), np.int64))
    return pc.replace_with_mask(strings, buffers.arrow_array(is_midpoint), replacements)


def _floats(array: pa.Array) -> pa.Array:
    """Format floats with the fewest digits that identify them."""
    strings, width = array.cast(STRING), array.type.byte_width
    values = buffers.numbers_of(array, f"f{width}")
    sizes = np.abs(values)
    if (((sizes >= 1e-4) & (sizes < _PLAIN_BELOW[width])) | (sizes == 0)).all():
        return strings
    if width == 4 and (sizes >= 2**24).any():
        strings = _avoid_real_midpoints(strings, values)
    if width == 8 and (is_large := (sizes >= MIDPOINT_RANGE[0]) & (sizes <= MIDPOINT_RANGE[1])).any():
        strings = _avoid_double_midpoints(strings, values, np.flatnonzero(is_large))
    for exponent in _DIFFERING_EXPONENTS[width]:
        selected = (sizes >= float(f"1e{exponent}")) & (sizes < float(f"1e{exponent + 1}"))
        if selected.any():
            mask = buffers.arrow_array(selected)
            digits = pc.ascii_trim(pc.replace_substring_regex(strings.filter(mask), r"e.*|[-.]", ""), "0")
            point, suffix = (exponent + 1, "") if exponent >= 10 else (1, f"e{exponent:+03}")
            number = pc.ascii_rtrim(pc.binary_replace_slice(pc.ascii_rpad(digits, point, "0"), point, point, "."), ".")
            signed = concatenate(choose(values[selected] < 0, "-", ""), number, suffix)
            strings = pc.replace_with_mask(strings, mask, signed)
    if not np.isfinite(values).all():
        strings = choose(np.isnan(values), "NaN", pc.replace_substring(strings, "inf", "Infinity"))
    return strings
