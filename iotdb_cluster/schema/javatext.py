"""Reproduces Java's formatting of values and the iteration order of its hash maps.

Values appear as strings in LAST, in SHOW output and in messages, which users compare with Apache IoTDB's.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType

PLAIN_MIN, PLAIN_MAX = 1e-3, 1e7  # Java writes numbers in this range without an exponent


def java_text(value: Any, kind: DataType) -> str:
    """Format a value as Java's `toString` would. Strings may be bytes or str."""
    if kind is DataType.TEXT:
        return value if isinstance(value, str) else bytes(value).decode("utf-8", "replace")
    if kind is DataType.BOOLEAN:
        return "true" if value else "false"
    if kind is DataType.FLOAT:
        return _format_float(np.float32(value))
    if kind is DataType.DOUBLE:
        # Python writes these with the same digits, and without an exponent.
        return repr(float(value)) if PLAIN_MIN <= abs(value) < PLAIN_MAX else _format_float(np.float64(value))
    return str(int(value))


def java_strings(column: Column) -> list[str | None]:
    """Format each cell of a column as Java would, with None for null."""
    return [None if cell is None else java_text(cell, column.type) for cell in column.tolist()]


def _format_float(value: np.float32 | np.float64) -> str:
    if np.isnan(value):
        return "NaN"
    if np.isinf(value):
        return "Infinity" if value > 0 else "-Infinity"
    if value == 0 or PLAIN_MIN <= abs(float(value)) < PLAIN_MAX:
        return np.format_float_positional(value, unique=True, trim="0")
    sign = "-" if np.signbit(value) else ""
    # The shortest digits that read back as the value; the exponent is that of d.ddd.
    magnitude = np.abs(value)
    text = np.format_float_scientific(magnitude, unique=True, trim="-")
    mantissa, _, exponent = text.partition("e")
    digits, power = mantissa.replace(".", ""), int(exponent)
    if len(digits) == 1:
        # Java writes two digits at least, and then the nearest two: 4.9E-324, not 5.0E-324.
        mantissa, _, exponent = f"{float(magnitude):.1e}".partition("e")
        digits, power = mantissa.replace(".", ""), int(exponent)
    return f"{sign}{digits[0]}.{digits[1:]}E{power}"


def java_hash(text: str) -> int:
    """Return Java's `String.hashCode` as an unsigned 32-bit integer."""
    utf16 = text.encode("utf-16-be", "surrogatepass")
    code = 0
    for offset in range(0, len(utf16), 2):
        code = (31 * code + (utf16[offset] << 8 | utf16[offset + 1])) & 0xFFFF_FFFF
    return code


def java_map_order(keys: Iterable[str]) -> list[str]:
    """Sort keys into the iteration order of a Java `HashMap`. Keys in the same bucket keep their order."""
    key_list = list(keys)
    buckets = 16
    while len(key_list) > buckets * 3 // 4:
        buckets *= 2

    def bucket(key: str) -> int:
        code = java_hash(key)
        return (code ^ code >> 16) & (buckets - 1)

    return sorted(key_list, key=bucket)


def java_map_json(items: Mapping[str, str]) -> str | None:
    """Format tags or attributes for SHOW TIMESERIES, as JSON without spaces. Return None if there are none."""
    if not items:
        return None
    ordered = {key: items[key] for key in java_map_order(sorted(items))}
    return json.dumps(ordered, separators=(",", ":"), ensure_ascii=False)
