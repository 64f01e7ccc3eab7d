"""Partial aggregation states, compared with plain Python when they are built, merged, reduced and finished."""

from __future__ import annotations

import math
from fractions import Fraction
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as some

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.aggregation import partials
from iotdb_cluster.query.aggregation.device_states import StateCollector, bin_by_group, segments_of
from iotdb_cluster.query.functions.aggregates import SUM_OR_ZERO
from iotdb_cluster.query.functions.registry import AGGREGATES
from iotdb_cluster.query.requests import Needs
from iotdb_cluster.storage import DeviceRows
from iotdb_cluster.storage.statistics import states as storage_states
from iotdb_cluster.storage.statistics.states import Partials, dense, window_states

ALL = Needs.SUM | Needs.EXTREMES | Needs.ENDS
NUMBERS: dict[DataType, Any] = {
    DataType.INT32: some.integers(-(1 << 31), (1 << 31) - 1),
    DataType.INT64: some.integers(-(1 << 63), (1 << 63) - 1),
    DataType.FLOAT: some.floats(width=32, allow_infinity=False, allow_nan=False),
    DataType.DOUBLE: some.floats(-1e300, 1e300),
}
FUNCTIONS = {name.lower(): function for name, function in AGGREGATES.items() if function.is_partial}
FUNCTIONS["sum_or_zero"] = SUM_OR_ZERO


def finish(function: str, state: Partials) -> Column:
    return FUNCTIONS[function].finish(state)


def order(value: Any) -> Any:
    """Return a sort key like Java's Double.compare: NaN is greatest, and -0.0 is below 0.0."""
    if isinstance(value, float):
        return (math.isnan(value), 0.0 if math.isnan(value) else value, math.copysign(1, value) > 0)
    return value


def same(a: Any, b: Any) -> bool:
    if isinstance(a, float) and isinstance(b, float):
        return (math.isnan(a) and math.isnan(b)) or (a == b and math.copysign(1, a) == math.copysign(1, b))
    return bool(a == b)


def expected(function: str, cells: list[tuple[int, Any]]) -> Any:
    values = [value for _, value in cells]
    if function == "count":
        return len(cells)
    if not cells:
        return 0.0 if function == "sum_or_zero" else None
    if function in ("sum", "sum_or_zero", "avg"):
        total = float(sum(map(Fraction, values)))
        return total / len(cells) if function == "avg" else total
    if function in ("min_value", "max_value", "extreme"):
        low, high = min(values, key=order), max(values, key=order)
        return {"min_value": low, "max_value": high, "extreme": low if abs(low) > abs(high) else high}[function]
    return {
        "min_time": cells[0][0],
        "max_time": cells[-1][0],
        "time_duration": cells[-1][0] - cells[0][0],
        "first_value": values[0],
        "last_value": values[-1],
    }[function]


def is_sum_of(total: float, values: list[Any]) -> bool:
    """Return whether `total` is the sum of `values` within a double-double's error, which can decide a near tie."""
    exact, error = sum(map(Fraction, values)), sum(abs(Fraction(value)) for value in values) / 10**28
    return float(exact - error) <= total <= float(exact + error)


def test_a_sum_near_a_rounding_tie_is_one_of_its_neighbours() -> None:
    values = [2.0, 2.0**53 - 1, 1e-86]
    state = partials.of_points(np.arange(3), Column.of(DataType.DOUBLE, values), np.array([0]), np.array([2]), ALL)
    assert is_sum_of(finish("sum", state).tolist()[0], values)
    assert not is_sum_of(2.0**53 - 1, values)
    assert not is_sum_of(2.0**53, [2.0**53, 2.0])


@some.composite
def windows(draw: Any) -> list[tuple[int, int]]:
    edges = sorted(draw(some.lists(some.integers(-50, 50), min_size=2, max_size=12, unique=True)))
    return [(low, high - 1) for low, high in zip(edges[::2], edges[1::2], strict=False)]


@pytest.mark.slow
@pytest.mark.parametrize("kind", list(NUMBERS))
@settings(max_examples=60, deadline=None)
@given(data=some.data())
def test_merged_partial_aggregates_match_plain_python(kind: DataType, data: Any) -> None:
    points = sorted(data.draw(some.dictionaries(some.integers(-60, 60), NUMBERS[kind], max_size=40)).items())
    bounds = data.draw(windows())
    cut = data.draw(some.integers(0, len(points)))
    starts, ends = (np.array([bound[index] for bound in bounds], np.int64) for index in (0, 1))
    parts = []
    collector = StateCollector()
    for half in (points[:cut], points[cut:]):
        times = np.array([time for time, _ in half], np.int64)
        column = Column.of(kind, [value for _, value in half])
        parts.append(partials.of_points(times, column, starts, ends, ALL))
        if len(half):
            collector.add((kind, ALL), window_states(times, column, starts, ends, ALL))
    gathered = dense(collector.result().get((kind, ALL)), (kind, ALL), 0, len(bounds))
    whole = partials.merge(parts)
    turned = partials.merge(parts[::-1])
    for function in FUNCTIONS:
        wanted = [
            expected(function, [(time, value) for time, value in points if low <= time <= high]) for low, high in bounds
        ]
        for state in (whole, turned, gathered):
            actual = finish(function, state).tolist()
            if function == "avg":
                assert [value is None for value in wanted] == [value is None for value in actual]
                pairs = [(a, b) for a, b in zip(wanted, actual, strict=True) if a is not None]
                assert all(math.isclose(a, b, rel_tol=1e-15, abs_tol=1e280) for a, b in pairs)
            elif function in ("sum", "sum_or_zero"):
                assert [value is None for value in wanted] == [value is None for value in actual]
                for (low, high), total in zip(bounds, actual, strict=True):
                    assert total is None or is_sum_of(total, [value for time, value in points if low <= time <= high])
            else:
                assert all(map(same, wanted, actual)), (function, wanted, actual)


@settings(max_examples=40, deadline=None)
@given(
    some.dictionaries(some.integers(0, 60), some.one_of(some.none(), some.text(max_size=3)), max_size=20),
    windows(),
    some.integers(1, 4),
)
def test_partial_window_states_reduce_to_the_aggregates_of_whole_windows(
    cells: dict[int, str | None], bounds: list[tuple[int, int]], length: int
) -> None:
    points = sorted(cells.items())
    times = np.array([time for time, _ in points], np.int64)
    column = Column.of(DataType.TEXT, [value for _, value in points])
    pieces = [
        (index, low, min(low + length - 1, bound[1]))
        for index, bound in enumerate(bounds)
        for low in range(bound[0], bound[1] + 1, length)
    ]
    owner, lows, highs = (np.array([piece[index] for piece in pieces], np.int64) for index in range(3))
    state = partials.reduce_windows(
        partials.of_points(times, column, lows, highs, Needs.ENDS), owner, len(bounds)
    )  # fmt: skip
    for index, (low, high) in enumerate(bounds):
        inside = [(t, v.encode()) for t, v in points if low <= t <= high and v is not None]
        for function in ("count", "first_value", "last_value", "min_time", "max_time"):
            assert finish(function, state).tolist()[index] == expected(function, inside)


def test_max_returns_nan_but_min_ignores_it_unless_all_values_are_nan() -> None:
    times = np.arange(4)
    column = Column.of(DataType.DOUBLE, [1.0, math.nan, -2.0, math.nan])
    starts, ends = np.array([0, 3]), np.array([2, 3])
    state = partials.of_points(times, column, starts, ends, Needs.EXTREMES)
    assert finish("min_value", state).tolist()[0] == -2.0
    assert math.isnan(finish("min_value", state).tolist()[1])
    assert all(map(math.isnan, finish("max_value", state).tolist()))
    assert all(map(math.isnan, finish("extreme", state).tolist()))


def test_extreme_prefers_positive_on_ties_and_handles_the_minimum_integer() -> None:
    times = np.arange(2)
    window = (np.array([0]), np.array([1]))
    for cells, wanted in (([-5, 5], 5), ([-(1 << 31), (1 << 31) - 1], -(1 << 31)), ([-3, -4], -4)):
        state = partials.of_points(times, Column.of(DataType.INT32, cells), *window, Needs.EXTREMES)
        assert finish("extreme", state).tolist() == [wanted]


def test_infinite_sums_stay_infinite() -> None:
    column = Column.of(DataType.DOUBLE, [math.inf, 1.0, 1e308, 1e308])
    state = partials.of_points(np.arange(4), column, np.array([0, 2]), np.array([1, 3]), Needs.SUM)
    assert finish("sum", state).tolist() == [math.inf, math.inf]


@pytest.mark.parametrize("kind", list(NUMBERS))
@pytest.mark.parametrize("bits", [3, 20, 30, 62])
def test_sums_of_long_windows_have_no_rounding_error(kind: DataType, bits: int) -> None:
    random, count = np.random.default_rng(bits), 70_000
    if kind.dtype.kind == "i":
        values = random.integers(-5, 1 << min(bits, 8 * kind.width - 1), count).astype(kind.dtype)
    else:
        scales = random.choice([-1, 0, 1, 1], count) * 2.0 ** random.integers(0, bits // 2 + 1, count)
        values = (random.uniform(1, 2, count) * scales).astype(kind.dtype)
    starts = np.array([0, 1, 32_768, 32_800, 66_000])
    state = partials.of_points(np.arange(count), Column(kind, values), starts, np.append(starts[1:], count) - 1, ALL)
    actual = [int(hi * 2**52) + int(lo * 2**52) for hi, lo in zip(state.sum_hi, state.sum_lo, strict=True)]
    assert actual == [sum(int(value * 2**52) for value in part.tolist()) for part in np.split(values, starts[1:])]


@pytest.mark.parametrize("gap", [0, 7])
@pytest.mark.parametrize("width", [10, 400])
@pytest.mark.parametrize("scale", [1, 1 << 53])
def test_device_rows_are_segmented_at_window_boundaries(gap: int, width: int, scale: int) -> None:
    regular = np.arange(-1_000, 990)
    by_device = [regular[::2], regular[5::7], regular[:1], regular[abs(regular) > 700], regular[regular**2 % 11 < 4]]
    times, starts = np.concatenate(by_device) * scale, np.arange(-1_000, 1_000, width) * scale
    ends = starts + (width - gap) * scale - 1
    rows = DeviceRows(np.arange(5), np.cumsum([0, *map(len, by_device)]), times, [])
    kept, bounds, devices, numbers = segments_of(rows, starts, ends)
    expected: dict[tuple[int, int], list[int]] = {}
    for device, own in enumerate(by_device):
        for time in own[(own + 1_000) % width < width - gap].tolist():
            expected.setdefault((device, (time + 1_000) // width), []).append(time * scale)
    assert list(zip(devices.tolist(), numbers.tolist(), strict=True)) == list(expected)
    assert [part.tolist() for part in np.split(kept.times, bounds[1:-1])] == list(expected.values())


@pytest.mark.parametrize("group_count", [1, 7])
@pytest.mark.parametrize("widths", [(10,), (3, 11, 6)])
def test_rows_of_short_windows_are_sorted_by_group_and_window(group_count: int, widths: tuple[int, ...]) -> None:
    random = np.random.default_rng(group_count)
    edges = np.cumsum(np.resize(widths, 300)) - 900
    starts, ends, groups = edges[:-1], edges[1:] - 1, 3 * random.integers(0, group_count, 200)
    by_device = [np.unique(random.integers(-400, 400, random.integers(1, 200))) for _ in range(100)]
    rows = DeviceRows(np.arange(0, 200, 2), np.cumsum([0, *map(len, by_device)]), np.concatenate(by_device), [])
    expected: dict[int, list[int]] = {}
    for row, (device, time) in enumerate(zip(rows.devices.repeat(np.diff(rows.starts)), rows.times, strict=True)):
        expected.setdefault(groups[device] * len(starts) + np.count_nonzero(ends < time), []).append(row)
    binned = bin_by_group(rows, groups, starts, ends)
    order, bounds, keys = binned.order, binned.bounds, binned.keys
    runs = [run.tolist() for run in np.split(order, bounds[1:-1])]
    assert list(zip(keys.tolist(), runs, strict=True)) == sorted(expected.items())
    assert bin_by_group(rows, groups, starts, ends - 1) is None  # some rows are between the windows


@pytest.mark.parametrize("seed", range(12))
def test_pieces_of_states_add_up_exactly_with_and_without_sorting(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = np.random.default_rng(seed)
    points: dict[int, list[tuple[int, float]]] = {}
    pieces = []
    for _ in range(5):
        keys = np.sort(rng.choice(np.arange(7, 60), 25, replace=seed % 4 == 1))
        times = np.sort(rng.integers(-1_000, 1_000, 75))
        values = rng.normal(0, 10.0 ** rng.integers(6), 75).round(2)
        values[0] = math.inf if seed % 4 == 2 else 0
        for key, time, value in zip(keys.repeat(3).tolist(), times.tolist(), values.tolist(), strict=True):
            points.setdefault(key, []).append((time, value))
        column = Column(DataType.DOUBLE, values)
        pieces.append(storage_states.reduce_points(times, column, np.arange(0, 76, 3), keys, Needs.SUM))

    expected = [
        (key, len(pairs), min(pairs)[0], max(pairs)[0], math.fsum(value for _, value in pairs))
        for key, pairs in sorted(points.items())
    ]
    for threshold in (1, 1_000):
        monkeypatch.setattr(storage_states, "ADDED_STATES_MIN", threshold)
        merged = storage_states.merge_pieces_of_states(pieces)
        part = merged.partials
        assert list(zip(merged.keys, part.count, part.first_time, part.last_time, part.sum_hi, strict=True)) == expected
