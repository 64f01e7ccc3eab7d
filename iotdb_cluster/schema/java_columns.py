"""Formats whole columns as Java's `toString` would. `javatext` formats single values."""

from __future__ import annotations

import msgspec
import numpy as np

from iotdb_cluster.common.columns import Array, TextColumn, Values, concat_values, offsets_of
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.schema.javatext import PLAIN_MAX, PLAIN_MIN, java_text

ARRAY_FLOATS_MIN = tunable(64, tests=(0,))  # for fewer values, the fixed cost of the fast path exceeds its gain


def split_terminated(data: bytes, terminator: bytes) -> TextColumn:
    """Split strings that each end with a one-byte terminator."""
    ends = np.flatnonzero(np.frombuffer(data, np.uint8) == terminator[0])
    offsets = np.zeros(len(ends) + 1, np.int64)
    offsets[1:] = ends - np.arange(len(ends))
    return TextColumn(offsets, data.translate(None, terminator))


def java_column(values: Values, kind: DataType) -> TextColumn:
    """Format each value as Java's `toString` would."""
    if isinstance(values, TextColumn):
        return values
    if not len(values):
        return TextColumn.empty()
    if values.dtype.kind != "f":
        return _as_json(values)
    numbers = printed_floats(values) if kind is DataType.FLOAT else values
    sizes = np.abs(numbers)
    plain = ((sizes >= PLAIN_MIN) & (sizes < PLAIN_MAX)) | (sizes == 0)
    if plain.all():
        return _as_json(numbers)
    scientific = ~plain & np.isfinite(sizes) & (sizes >= np.finfo(values.dtype).smallest_normal)
    rare = ~plain & ~scientific  # NaN, infinities and subnormal numbers
    distinct, inverse = np.unique(values[rare], return_inverse=True)
    formatted = TextColumn.of([java_text(value, kind).encode() for value in distinct.tolist()])
    parts = [_as_json(numbers[plain]), _format_scientific(numbers[scientific]), formatted[inverse]]
    order = np.concatenate([np.flatnonzero(chosen) for chosen in (plain, scientific, rare)])
    joined = concat_values(parts)[np.argsort(order, kind="stable")]
    return joined if isinstance(joined, TextColumn) else TextColumn.empty()


def _as_json(values: Array) -> TextColumn:
    """Format values with the JSON encoder, which matches Java for integers, booleans and plain decimals."""
    if not len(values):
        return TextColumn.empty()
    return split_terminated(msgspec.json.encode(values.tolist())[1:-1] + b",", b",")


def _format_scientific(numbers: Array) -> TextColumn:
    """Write normal, finite numbers as d.dddEn."""
    if not len(numbers):
        return TextColumn.empty()
    strings = np.strings
    formatted = np.array(msgspec.json.encode(np.abs(numbers).tolist())[1:-1].split(b","))
    mantissas, _, exponents = strings.partition(formatted, b"e")
    integers, _, fractions = strings.partition(mantissas, b".")
    padded = strings.add(integers, fractions)
    digits = strings.lstrip(padded, b"0")
    powers = strings.str_len(integers) - 1 - (strings.str_len(padded) - strings.str_len(digits))
    has_exponent = strings.str_len(exponents) > 0
    powers[has_exponent] += exponents[has_exponent].astype(np.int64)
    tails = strings.ljust(strings.rstrip(strings.slice(digits, 1, None), b"0"), 1, b"0")
    distinct, inverse = np.unique(powers, return_inverse=True)
    suffixes = np.array([b"E%d" % power for power in distinct.tolist()])[inverse]
    cells = np.where(numbers < 0, b"-", b"") + strings.slice(digits, 0, 1) + b"." + tails + suffixes
    return TextColumn(offsets_of(strings.str_len(cells)), cells.tobytes().translate(None, b"\0"))


def printed_floats(values: Array) -> Array:
    """Convert FLOAT values to the doubles with the same shortest digits: 0.1 becomes 0.1, not 0.10000000149.

    The fast path tries 6 to 9 significant digits. It relies on the fact that an integer below 2^53, divided by a power
    of ten up to 10^22, is correctly rounded. Other values are converted through strings.
    """
    values = np.ascontiguousarray(values, np.float32)
    with np.errstate(invalid="ignore"):  # signalling NaNs
        if len(values) < ARRAY_FLOATS_MIN:
            return _through_strings(values)
        wide = values.astype(np.float64)
    doubles, size = wide.copy(), np.abs(wide)
    # Below a power of two floats are closer together, so its shortest digits need not be the nearest ones.
    on_fast_path = np.isfinite(wide) & (size > 1e-13) & (size < 1e15)
    on_fast_path &= (values.view(np.uint32) & 0x7F_FFFF != 0) | ((size > 2.0**-8) & (size < 2.0**19))
    exponent = np.floor(np.log10(size, where=on_fast_path, out=np.zeros(len(wide)))).astype(np.int64)
    pending = np.flatnonzero(on_fast_path)
    for digits in (6, 7, 8, 9):
        power = digits - 1 - exponent[pending]
        scale = np.power(10.0, np.abs(power))
        integers = np.rint(np.where(power >= 0, wide[pending] * scale, wide[pending] / scale))
        candidates = np.where(power >= 0, integers / scale, integers * scale)
        same = candidates.astype(np.float32) == values[pending]
        doubles[pending[same]] = candidates[same]
        pending = pending[~same]
    on_slow_path = np.isfinite(wide) & ~on_fast_path & (size > 0)
    if on_slow_path.any():
        doubles[on_slow_path] = _through_strings(values[on_slow_path])
    return doubles


def _through_strings(values: Array) -> Array:
    return values.astype(np.bytes_).astype(np.float64)
