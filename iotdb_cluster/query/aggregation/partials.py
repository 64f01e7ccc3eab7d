"""Dense aggregation states, one for each window, as the operators of a query use them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from iotdb_cluster.common.columns import Array, Column, Int64Array, TextColumn, Values, spread
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.budget import take_within_budget
from iotdb_cluster.storage.statistics.states import (
    Needs,
    Partials,
    concat,
    dense,
    merge_states,
    sparse,
    take,
    window_states,
)

STATE_BYTES_MAX = 72  # the largest state of one window, without the bytes of strings


def order_keys(values: Values) -> Array:
    """Return integers that sort like the given numbers, with NaN greatest. Integers are returned unchanged."""
    numbers = np.asarray(values)
    if numbers.dtype.kind != "f":
        return numbers
    integer_type = np.int32 if numbers.dtype.itemsize == 4 else np.int64
    bits: Array = np.where(np.isnan(numbers), numbers.dtype.type(np.nan), numbers).view(integer_type)
    return np.where(bits < 0, bits ^ np.iinfo(integer_type).max, bits)


def of_points(times: Int64Array, column: Column, starts: Int64Array, ends: Int64Array, needs: Needs) -> Partials:
    """Return the states of ascending, disjoint, inclusive windows over points in ascending order of time."""
    return dense(window_states(times, column, starts, ends, needs), (column.type, needs), 0, len(starts))


def merge(parts: Sequence[Partials]) -> Partials:
    """Merge states window by window. There must be at least one array, and all must have the same kind and windows."""
    if len(parts) == 1:
        return parts[0]
    window_count = len(parts[0])
    return reduce_windows(concat(parts), np.tile(np.arange(window_count), len(parts)), window_count)


def reduce_windows(part: Partials, window_of: Int64Array, window_count: int) -> Partials:
    """Merge states into `window_count` windows; state i of `part` goes to window `window_of[i]`."""
    return dense(merge_states(sparse(window_of, part)), (part.type, Needs.COUNT), 0, window_count)


def reduce_pieces(
    pieces: Sequence[Partials], index: Int64Array | None, window_of: Int64Array, window_count: int
) -> Partials:
    """Concatenate pieces of states, select those at `index` (None: all; repeats allowed), and merge them by window."""
    part = pieces[0] if len(pieces) == 1 else concat(pieces)
    if index is None:
        return reduce_windows(part, window_of, window_count)
    if not isinstance(part.first, TextColumn) or part.last is None:
        return reduce_windows(take(part, index), window_of, window_count)
    # Reduce positions in place of strings, so that only the chosen strings are copied.
    positions = np.arange(len(part))
    numbered = replace(part, type=DataType.INT64, first=positions, last=positions)
    reduced = reduce_windows(take(numbered, index), window_of, window_count)
    non_empty = np.flatnonzero(reduced.count)
    first, last = (
        spread(
            take_within_budget(Column(part.type, strings), np.asarray(chosen)[non_empty], "aggregated strings").values,
            non_empty,
            window_count,
        )
        for strings, chosen in ((part.first, reduced.first), (part.last, reduced.last))
    )
    return replace(reduced, type=part.type, first=first, last=last)


def state_bytes(needs: Needs) -> int:
    """Return the size of the state of one window, without the bytes of strings."""
    return 24 + 16 * needs.bit_count()


def text_bytes(part: Partials) -> int:
    return sum(values.nbytes for values in (part.first, part.last) if isinstance(values, TextColumn))
