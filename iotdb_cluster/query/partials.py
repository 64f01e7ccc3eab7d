"""Dense aggregation states, one for each window, as the operators of a query use them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from iotdb_cluster.common.columns import (
    Array,
    Column,
    DataType,
    Int64Array,
    TextColumn,
    Values,
    spread,
)
from iotdb_cluster.query.budget import repeated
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
    whole = np.int32 if numbers.dtype.itemsize == 4 else np.int64
    bits: Array = np.where(np.isnan(numbers), numbers.dtype.type(np.nan), numbers).view(whole)
    return np.where(bits < 0, bits ^ np.iinfo(whole).max, bits)


def of_points(times: Int64Array, column: Column, starts: Int64Array, ends: Int64Array, needs: Needs) -> Partials:
    """Return the states of ascending, disjoint, inclusive windows over points in ascending order of time."""
    return dense(window_states(times, column, starts, ends, needs), (column.type, needs), 0, len(starts))


def merge(parts: Sequence[Partials]) -> Partials:
    """Merge states window by window. There must be at least one array, and all must have the same kind and windows."""
    if len(parts) == 1:
        return parts[0]
    windows = len(parts[0])
    return reduce_windows(concat(parts), np.tile(np.arange(windows), len(parts)), windows)


def reduce_windows(part: Partials, owner: Int64Array, windows: int) -> Partials:
    """Merge states into `window_count` windows; state i of `part` goes to window `window_of[i]`."""
    return dense(merge_states(sparse(owner, part)), (part.type, Needs.COUNT), 0, windows)


def reduce_pieces(pieces: Sequence[Partials], index: Int64Array | None, owner: Int64Array, windows: int) -> Partials:
    """Concatenate pieces of states, select those at `index` (None: all; repeats allowed), and merge them by window."""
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
