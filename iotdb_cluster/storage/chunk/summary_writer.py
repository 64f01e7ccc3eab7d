"""Cuts the rows of a multi-device group into segments, and writes their summaries."""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from datetime import UTC, tzinfo

import numpy as np
from crc32c import crc32c

from iotdb_cluster.common.columns import Array, Column, Float64Array, Int64Array, TextColumn, native, offsets_of
from iotdb_cluster.common.time_units import DAY_S
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.chunk.midnights import midnights_near
from iotdb_cluster.storage.chunk.summaries import ColumnField, Summaries
from iotdb_cluster.storage.codecs.ids import CODEC_VERSION
from iotdb_cluster.storage.codecs.numbers import EncodingHints, decimals_of, encode_lines
from iotdb_cluster.storage.codecs.pages import PageEncoder
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.row_set import RowSet
from iotdb_cluster.storage.statistics.states import Needs, States, concat_states, reduce_points, stored_needs
from iotdb_cluster.storage.statistics.sums import normalized_sums

# A summary takes as much space as about ten values, so a device's segments have this many rows on average.
SEGMENT_ROWS_MIN = tunable(90, tiny_pages=2, small_groups=1, statistics=2)
# Fewer rows are scanned about as fast as summaries are decoded.
GROUP_ROWS_MIN = tunable(16_384, tiny_pages=8, small_groups=16, statistics=1)
# Each length divides the one before it. The days of nearly all time zones begin on the half hour.
BUCKET_SECONDS = (DAY_S, 3_600, 1_800, 900, 300, 60, 10, 1)
FINE_SECONDS_MAX = 900  # buckets up to this length help fewer queries, ...
FINE_ROWS_FACTOR = tunable(6, tiny_pages=1, statistics=1)  # ... and need this many times as many rows
BUCKET_DIVISOR = tunable(1, tiny_pages=100_000, statistics=4)  # tests shorten the buckets to suit their data
SAMPLES_PER_SEGMENT = 4
SUMMARIES_LEVEL = 4  # of pcodec
_KINDS = {kind.dtype: kind for kind in DataType if kind is not DataType.TEXT}


def are_summaries_worthwhile(row_counts: Array) -> bool:
    """Return whether a group should get summaries if its devices have these numbers of rows."""
    return int(row_counts.sum()) >= max(GROUP_ROWS_MIN, SEGMENT_ROWS_MIN * len(row_counts))


def _bucket_lengths(times: Int64Array, starts: Int64Array, rows_min: float, ticks_per_second: int) -> Int64Array:
    """Return for each device the length of the shortest buckets that have enough of its rows, or 0 if none do.

    Only the buckets with rows count, so a vehicle that drives an hour per day gets those that suit that hour.
    """
    counts = np.diff(starts)
    step = max(1, int(rows_min) // SAMPLES_PER_SEGMENT)
    samples = times[::step].copy()
    first_samples = np.minimum(-(-starts[:-1] // step), len(samples) - 1)
    last_samples = np.maximum((starts[1:] - 1) // step, first_samples)
    lengths = np.zeros(len(counts), np.int64)
    for seconds in BUCKET_SECONDS:
        length = max(1, seconds * ticks_per_second // BUCKET_DIVISOR)
        buckets = samples // length
        changes = offsets_of(buckets[1:] != buckets[:-1])
        # The first and the last bucket are usually incomplete, and count as one.
        bucket_counts = np.maximum(changes[last_samples] - changes[first_samples], 1)
        has_enough = counts >= bucket_counts * rows_min * (FINE_ROWS_FACTOR if seconds <= FINE_SECONDS_MAX else 1)
        if not has_enough.any():
            break
        lengths[has_enough] = length
    return lengths


def segment_offsets(
    times: Int64Array, counts: Int64Array, rows_min: float, ticks_per_second: int, zone: tzinfo = UTC
) -> Int64Array:
    """Cut the rows of devices at the multiples of their buckets' length, and at the midnights of a zone.

    Return the first rows, and the end. A device with too few rows for any buckets is not cut.
    """
    starts = offsets_of(counts)
    lengths = _bucket_lengths(times, starts, rows_min, ticks_per_second)
    if not lengths.any():
        return starts

    if (lengths == lengths[0]).all():  # numpy divides by a scalar several times faster
        buckets = times // lengths.item(0)
    else:
        buckets = times // np.maximum(lengths, 1).repeat(counts) * (lengths > 0).repeat(counts)
    is_first = np.empty(len(times) + 1, np.bool_)
    np.not_equal(buckets[1:], buckets[:-1], out=is_first[1:-1])
    is_first[starts] = True
    (offsets,) = is_first.nonzero()

    # Short buckets usually end at the midnights anyway, which the segments show without a pass over the rows.
    has_buckets = lengths[starts.searchsorted(offsets[:-1], "right") - 1] > 0
    firsts, lasts = times[offsets[:-1][has_buckets]], times[offsets[1:][has_buckets] - 1]
    midnights = midnights_near(firsts, zone, ticks_per_second)
    if np.array_equal(midnights.searchsorted(firsts, "right"), midnights.searchsorted(lasts, "right")):
        return offsets

    days = midnights.searchsorted(times, "right")
    is_first[1:-1] |= (days[1:] != days[:-1]) & (lengths > 0).repeat(counts)[1:]
    return is_first.nonzero()[0]


def segment_states(column: Column, times: Int64Array, offsets: Int64Array) -> States:
    """Compute the summary of each segment in which a column has a value, keyed by the segment's number."""
    rows, cells = column.present()
    if rows is not None:
        times = times[rows]
        offsets = rows.searchsorted(offsets)
    (filled,) = np.diff(offsets).nonzero()
    values = Column(column.type, cells if isinstance(cells, TextColumn) else native(cells))
    return reduce_points(times, values, np.append(offsets[filled], len(times)), filled, stored_needs(column.type))


def _compressible_terms(high: Float64Array, low: Float64Array, samples: Array) -> tuple[Float64Array, Float64Array]:
    """Split exact sums into a number with as few decimals as the samples, and the few bits that remain."""
    if samples.dtype != np.float64 or (decimals := decimals_of(samples)) is None:
        return high, low
    with np.errstate(all="ignore"):
        rounded = np.rint(high * 10.0**decimals) / 10.0**decimals + 0.0
        remainders = (high - rounded) + low
    restored_high, restored_low = normalized_sums(rounded, remainders)
    is_exact = (restored_high == high) & (restored_low == low) & np.isfinite(remainders)
    return np.where(is_exact, rounded, high), np.where(is_exact, remainders, low)


class SummaryWriter:
    """Collects the summaries of a group while its rows are written. `density` is the share of cells with a value."""

    def __init__(
        self, keys: Sequence[SeriesKey], ticks_per_second: int, zone: tzinfo, density: float, hints: EncodingHints
    ) -> None:
        self._keys = keys
        self._ticks_per_second = ticks_per_second
        self._zone = zone
        self._rows_min = SEGMENT_ROWS_MIN / density
        self._hints = hints
        self._segment_count = 0
        self._segments: list[Int64Array] = []  # [3, segments]: rows, first time, last time
        self._states: list[list[States]] = [[] for _ in keys]

    def add(self, counts: Int64Array, rows: RowSet) -> None:
        """Summarize the next rows, of which `counts[i]` belong to one device."""
        times = rows.times
        offsets = segment_offsets(times, counts, self._rows_min, self._ticks_per_second, self._zone)
        self._segments.append(np.stack((np.diff(offsets), times[offsets[:-1]], times[offsets[1:] - 1])))
        for column, pieces in zip(rows.columns, self._states, strict=True):
            if column is not None:
                states = segment_states(column, times, offsets)
                pieces.append(States(states.keys + self._segment_count, states.partials))
        self._segment_count += len(offsets) - 1

    def copy(self, stored: Summaries, keys: Container[SeriesKey], rows: slice) -> None:
        """Add the summaries of the rows of whole devices in another group, which has the columns `keys`."""
        offsets, firsts, lasts = stored.segments
        begin, end = offsets.searchsorted((rows.start, rows.stop)).tolist()
        self._segments.append(np.stack((np.diff(offsets[begin : end + 1]), firsts[begin:end], lasts[begin:end])))
        numbers = self._segment_count + np.arange(end - begin)
        for key, pieces in zip(self._keys, self._states, strict=True):
            if key in keys:
                partials = stored.states(key, stored_needs(key[1]), slice(begin, end))
                pieces.append(States(numbers, partials).take(np.flatnonzero(partials.count)))
        self._segment_count += end - begin

    def finish(self, write: Callable[[bytes], int], columns: Sequence[int]) -> bytes:
        """Write the summaries of the columns with these numbers, and return their part of the group's head."""
        rows, firsts, lasts = np.ascontiguousarray(np.concatenate(self._segments, axis=1))
        records = [self._write_array(write, array) for array in (rows, firsts, lasts - firsts)]
        for number in columns:
            arrays = self._column_arrays(number, rows, firsts, lasts)
            name = self._keys[number][0]
            records += [self._write_array(write, arrays.get(field), f"{field.name} {name}") for field in ColumnField]
        return bytes([layout.HAS_SUMMARIES]) + np.array(records, layout.PAGE).tobytes()

    def _column_arrays(
        self, number: int, rows: Int64Array, firsts: Int64Array, lasts: Int64Array
    ) -> dict[ColumnField, Array]:
        joined = concat_states(self._states[number])
        filled, states = joined.keys, joined.partials
        nulls = rows.copy()
        nulls[filled] -= states.count
        arrays: dict[ColumnField, Array] = {
            ColumnField.NULLS: nulls,
            ColumnField.LEADING_GAP: states.first_time - firsts[filled],
            ColumnField.TRAILING_GAP: lasts[filled] - states.last_time,
        }
        if Needs.ENDS in stored_needs(self._keys[number][1]):
            arrays |= {ColumnField.FIRST: np.asarray(states.first), ColumnField.LAST: np.asarray(states.last)}
        if states.sum_hi is not None and states.sum_lo is not None:
            sums, remainders = _compressible_terms(states.sum_hi, states.sum_lo, arrays[ColumnField.LAST])
            arrays |= {ColumnField.MINIMUM: np.asarray(states.low), ColumnField.MAXIMUM: np.asarray(states.high)}
            arrays |= {ColumnField.SUM: sums, ColumnField.SUM_REMAINDER: remainders}
        return arrays

    def _write_array(self, write: Callable[[bytes], int], array: Array | None, name: str = "") -> tuple[int, ...]:
        """Write an array as a page, unless all its bits are zero, and return the PAGE record."""
        if array is None or not array.view(np.uint8).any():
            return 0, 0, 0, 0, 0, CODEC_VERSION, 0
        lines = None if name else encode_lines(array, SUMMARIES_LEVEL)
        codec, data = lines or PageEncoder(_KINDS[array.dtype], SUMMARIES_LEVEL, self._hints, name).encode(array)
        return write(data), len(data), crc32c(data), len(array), int(codec), CODEC_VERSION, 0
