"""Partial states of aggregations: made from points, and merged over units, windows and series.

Sums are double-double (hi, lo): the pair's exact value is hi + lo, |lo| <= ulp(hi) / 2. They are rounded once, when
finished, so that an answer does not depend on how the points were grouped.

Values are ordered as Java's Double.compare orders them: NaN above every other number, -0.0 below 0.0.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import (
    Array,
    BoolArray,
    Column,
    DataType,
    Float64Array,
    Int64Array,
    TextColumn,
    Values,
    concat_values,
    spread,
)
from iotdb_cluster.common.errors import check
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.query.budget import repeated
from iotdb_cluster.query.requests import Needs
from iotdb_cluster.storage import merged_sums, segment_bounds

STATE_BYTES_MAX = 72  # of one window, without the bytes of strings


@dataclass(slots=True)
class Partials:
    """One series over w windows. Where `count` is 0 the other arrays hold anything but first_time > last_time.

    `count`, `first_time`, `last_time`: int64[w]. `sum_hi`, `sum_lo`: float64[w] or None. `low`, `high`: the lowest and
    highest value, `first`, `last`: the values at those times: w cells of `type`, or None where not asked for.
    """

    type: DataType
    count: Int64Array
    first_time: Int64Array
    last_time: Int64Array
    sum_hi: Float64Array | None = None
    sum_lo: Float64Array | None = None
    low: Values | None = None
    high: Values | None = None
    first: Values | None = None
    last: Values | None = None

    def __len__(self) -> int:
        return len(self.count)


def _blank(kind: DataType, count: int) -> Values:
    return TextColumn.full(count, b"") if kind is DataType.TEXT else np.zeros(count, kind.dtype)


def empty(kind: DataType, needs: Needs, windows: int) -> Partials:
    """The state of no points at all."""
    out = Partials(
        kind, np.zeros(windows, np.int64), np.full(windows, INT64_MAX, np.int64), np.full(windows, INT64_MIN, np.int64)
    )
    if needs & Needs.SUM:
        out.sum_hi, out.sum_lo = np.zeros(windows), np.zeros(windows)
    if needs & Needs.EXTREMES:
        out.low, out.high = _blank(kind, windows), _blank(kind, windows)
    if needs & Needs.ENDS:
        out.first, out.last = _blank(kind, windows), _blank(kind, windows)
    return out


# --- double-double ----------------------------------------------------------------------------------------------------
def _add(a_hi: Array, a_lo: Array, b_hi: Array, b_lo: Array) -> tuple[Array, Array]:
    """(hi, lo) of the sums of two arrays of pairs; a sum that is not finite has lo 0."""
    with np.errstate(invalid="ignore", over="ignore"):
        total = a_hi + b_hi
        part = total - a_hi
        error = (a_hi - (total - part)) + (b_hi - part) + (a_lo + b_lo)
        hi = total + error
        lo = error - (hi - total)
    finite = np.isfinite(hi)
    if not finite.all():
        hi = np.where(finite, hi, total)
        lo = np.where(finite, lo, 0.0)
    return hi, lo


def as_pairs(values: Array) -> tuple[Float64Array, Float64Array]:
    """The values as (hi, lo), exactly: an int64 may need both."""
    hi = values.astype(np.float64)
    if values.dtype != np.int64:
        return hi, np.zeros(len(hi))
    # The float may be 2**63, which int64 cannot hold: the difference is taken modulo 2**64 and is small.
    whole = np.where(hi >= 9223372036854775808.0, np.int64(INT64_MIN), 0)
    inside = whole == 0
    whole[inside] = hi[inside].astype(np.int64)
    return hi, (values - whole).astype(np.float64)


# --- the order of values ----------------------------------------------------------------------------------------------
def order_keys(values: Values) -> Array:
    """Integers in the order of the numbers; integers are their own."""
    numbers = np.asarray(values)
    if numbers.dtype.kind != "f":
        return numbers
    whole = np.int32 if numbers.dtype.itemsize == 4 else np.int64
    bits: Array = np.where(np.isnan(numbers), numbers.dtype.type(np.nan), numbers).view(whole)
    return np.where(bits < 0, bits ^ np.iinfo(whole).max, bits)


# --- from points ------------------------------------------------------------------------------------------------------
def of_points(times: Int64Array, column: Column, starts: Int64Array, ends: Int64Array, needs: Needs) -> Partials:
    """The states of w windows (ascending, disjoint, inclusive) over points in ascending order of time."""
    values = column.values
    if column.valid is not None:
        times, values = times[column.valid], values[column.valid]
    out = empty(column.type, needs, len(starts))
    begin = np.searchsorted(times, starts, "left")
    end = np.maximum(np.searchsorted(times, ends, "right"), begin)
    out.count = (end - begin).astype(np.int64)
    full = np.flatnonzero(out.count)
    if not len(full):
        return out
    begin, end, lengths = begin[full], end[full], out.count[full]
    out.first_time[full], out.last_time[full] = times[begin], times[end - 1]
    if needs & Needs.ENDS:
        out.first = spread(values[begin], full, len(out))
        out.last = spread(values[end - 1], full, len(out))
    if needs & (Needs.SUM | Needs.EXTREMES):
        check(not isinstance(values, TextColumn), "sum or extremes of a TEXT column")
        segments = np.cumsum(lengths) - lengths
        inside = np.asarray(values)[np.repeat(begin - segments, lengths) + np.arange(lengths.sum())]
        if needs & Needs.SUM:
            hi, lo = merged_sums(*as_pairs(inside), segments)
            out.sum_hi, out.sum_lo = spread(hi, full, len(out)), spread(lo, full, len(out))
        if needs & Needs.EXTREMES:
            low, high = segment_bounds(inside, segments)
            out.low, out.high = spread(low, full, len(out)), spread(high, full, len(out))
    return out


# --- merging ----------------------------------------------------------------------------------------------------------
def _choose(pick: BoolArray, yes: Values, no: Values) -> Values:
    """Cell by cell `yes` where `pick`, else `no`."""
    if isinstance(yes, TextColumn):
        index = np.arange(len(pick))
        return concat_values([yes, no])[np.where(pick, index, index + len(pick))]
    return np.where(pick, np.asarray(yes), np.asarray(no))


def _merge_two(a: Partials, b: Partials) -> Partials:
    has_a, has_b = a.count > 0, b.count > 0
    earlier = has_b & (~has_a | (b.first_time < a.first_time))
    later = has_b & (~has_a | (b.last_time > a.last_time))
    out = Partials(
        a.type,
        a.count + b.count,
        np.where(earlier, b.first_time, a.first_time),
        np.where(later, b.last_time, a.last_time),
    )
    if a.sum_hi is not None and a.sum_lo is not None and b.sum_hi is not None and b.sum_lo is not None:
        out.sum_hi, out.sum_lo = _add(a.sum_hi, a.sum_lo, b.sum_hi, b.sum_lo)
    if a.low is not None and a.high is not None and b.low is not None and b.high is not None:
        out.low = np.where(
            has_b & (~has_a | (order_keys(b.low) < order_keys(a.low))), np.asarray(b.low), np.asarray(a.low)
        )
        out.high = np.where(
            has_b & (~has_a | (order_keys(b.high) > order_keys(a.high))), np.asarray(b.high), np.asarray(a.high)
        )
    if a.first is not None and a.last is not None and b.first is not None and b.last is not None:
        out.first = _choose(earlier, b.first, a.first)
        out.last = _choose(later, b.last, a.last)
    return out


def merge(parts: Sequence[Partials]) -> Partials:
    """One state of several over the same windows (at least one, of equal type and needs).

    Of points at one time the earlier part's is first and last.
    """
    out = parts[0]
    for part in parts[1:]:
        check(len(part) == len(out), "partial states of %d and %d windows", len(part), len(out))
        out = _merge_two(out, part)
    return out


def take(part: Partials, index: Array | slice) -> Partials:
    """The states of some of the windows."""

    def of(values: Any) -> Any:
        return None if values is None else values[index]

    return Partials(
        part.type,
        part.count[index],
        part.first_time[index],
        part.last_time[index],
        of(part.sum_hi),
        of(part.sum_lo),
        of(part.low),
        of(part.high),
        of(part.first),
        of(part.last),
    )


def concat(parts: Sequence[Partials]) -> Partials:
    """The windows of several states of equal type and needs, one after another (at least one state)."""

    def of(values: Sequence[Any]) -> Any:
        return None if values[0] is None else concat_values(values)

    return Partials(
        parts[0].type,
        *(
            of([getattr(part, name) for part in parts])
            for name in ("count", "first_time", "last_time", "sum_hi", "sum_lo", "low", "high", "first", "last")
        ),
    )


def reduce_windows(part: Partials, owner: Int64Array, windows: int) -> Partials:
    """The states of `windows` windows from those of their pieces: piece i, in order of time, belongs to owner[i].

    `owner` ascends; a window without a piece has no points.
    """
    needs = Needs.COUNT
    needs |= Needs.SUM if part.sum_hi is not None else Needs.COUNT
    needs |= Needs.EXTREMES if part.low is not None else Needs.COUNT
    needs |= Needs.ENDS if part.first is not None else Needs.COUNT
    out = empty(part.type, needs, windows)
    full = np.flatnonzero(part.count)
    part, owner = take(part, full), owner[full]
    if not len(full):
        return out
    begin = np.flatnonzero(np.concatenate(([True], owner[1:] != owner[:-1])))
    lengths = np.diff(np.append(begin, len(owner)))
    where, end = owner[begin], begin + lengths - 1
    out.count[where] = np.add.reduceat(part.count, begin)
    out.first_time[where], out.last_time[where] = part.first_time[begin], part.last_time[end]
    if part.sum_hi is not None and part.sum_lo is not None:
        hi, lo = merged_sums(part.sum_hi, part.sum_lo, begin)
        out.sum_hi, out.sum_lo = spread(hi, where, windows), spread(lo, where, windows)
    if part.low is not None and part.high is not None:
        out.low = spread(segment_bounds(np.asarray(part.low), begin)[0], where, windows)
        out.high = spread(segment_bounds(np.asarray(part.high), begin)[1], where, windows)
    if part.first is not None and part.last is not None:
        out.first, out.last = spread(part.first[begin], where, windows), spread(part.last[end], where, windows)
    return out


def reduce_pieces(pieces: Sequence[Partials], index: Int64Array | None, owner: Int64Array, windows: int) -> Partials:
    """As `reduce_windows` over the concatenated pieces; `index` selects among them, with repetitions (None: all)."""
    part = pieces[0] if len(pieces) == 1 else concat(pieces)
    if index is None:
        return reduce_windows(part, owner, windows)
    if not isinstance(part.first, TextColumn) or part.last is None:
        return reduce_windows(take(part, index), owner, windows)
    # Reduce positions in place of strings, so that only the chosen strings are copied.
    positions = np.arange(len(part))
    numbered = replace(part, type=DataType.INT64, first=positions, last=positions)
    out = reduce_windows(take(numbered, index), owner, windows)
    full = np.flatnonzero(out.count)
    first, last = (
        spread(repeated(Column(part.type, texts), np.asarray(chosen)[full], "aggregated strings").values, full, windows)
        for texts, chosen in ((part.first, out.first), (part.last, out.last))
    )
    return replace(out, type=part.type, first=first, last=last)


def state_bytes(needs: Needs) -> int:
    """Return the size of the state of one window, without the bytes of strings."""
    return 24 + 16 * needs.bit_count()


def text_bytes(part: Partials) -> int:
    return sum(values.nbytes for values in (part.first, part.last) if isinstance(values, TextColumn))
