"""A value is converted to another type only if that type holds it, by Python's exact arithmetic."""

import math
from itertools import permutations

import numpy as np
import pytest

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.schema.lossless_conversion import split_convertible

INTEGERS = [sign * (2**bits + offset) for bits in (0, 24, 31, 53, 63) for offset in (-1, 0, 1) for sign in (1, -1)]
FRACTIONS = [0.1, -2.5, 1e-60, 1e39, -1e39, math.inf, -math.inf, math.nan]
BITS = {DataType.INT32: 32, DataType.INT64: 64}


def is_in_range(value: float, kind: DataType) -> bool:
    return -(2 ** (BITS[kind] - 1)) <= value < 2 ** (BITS[kind] - 1)


def samples(kind: DataType) -> np.ndarray:
    if kind in BITS:
        return np.array([value for value in INTEGERS if is_in_range(value, kind)], kind.dtype)
    with np.errstate(over="ignore"):
        return np.array([*map(float, INTEGERS), *FRACTIONS]).astype(kind.dtype)


def expected_value(value: float, kind: DataType) -> float | None:
    if kind in BITS:
        return int(value) if math.isfinite(value) and value == int(value) and is_in_range(value, kind) else None
    with np.errstate(over="ignore"):
        rounded = float(kind.dtype.type(value))
    holds = rounded == value if isinstance(value, int) else math.isfinite(rounded) == math.isfinite(value)
    return rounded if holds else None


def cells(column: Column) -> list[str]:
    pairs = zip(np.asarray(column.values).tolist(), column.mask(), strict=True)
    return [repr(value if is_valid else None) for value, is_valid in pairs]


@pytest.mark.parametrize(("source", "target"), list(permutations([*BITS, DataType.FLOAT, DataType.DOUBLE], 2)))
def test_each_number_is_converted_or_set_apart(source: DataType, target: DataType) -> None:
    values = samples(source)
    valid = np.arange(len(values)) != 0
    converted, others = split_convertible(Column(source, values, valid), target)
    given = values.tolist()[1:]
    expected = [expected_value(value, target) for value in given]
    assert cells(converted) == list(map(repr, [None, *expected]))
    apart = [value if result is None else None for value, result in zip(given, expected, strict=True)]
    assert cells(others) == list(map(repr, [None, *apart]))


def test_a_boolean_is_no_number() -> None:
    converted, others = split_convertible(Column(DataType.BOOLEAN, np.array([True]), None), DataType.INT32)
    assert (cells(converted), cells(others)) == (["None"], ["True"])
