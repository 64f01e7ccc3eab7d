"""Encodes and decodes pages of numbers. docs/design/chunk-file.md specifies the formats.

* PLAIN: little-endian values.
* PCO: a stand-alone pcodec file.
* STRIDE: a straight line and the offsets from it. Regular timestamps take 16 bytes per page.
* DECIMAL: floats with few decimals, scaled to integers. Values that do not round-trip bit for bit, such as NaN,
  infinities and -0.0, are stored separately.
* RUNS: the value and length of each run of equal numbers.
* LINES: several straight lines with one step, for the regular timestamps of several devices.

A `NumberEncoder` chooses an encoding by trials on a sample of a column's first page. It keeps that choice until pages
grow, because trials cost more than encoding.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np
from pcodec import ChunkConfig, DeltaSpec, ModeSpec, standalone

from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.columns import Array
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import COMPACTED_PAGE_ROWS
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.storage.codecs.compression import THOROUGH_LEVEL
from iotdb_cluster.storage.codecs.ids import CODEC_VERSION, Codec, Encoded, pack_nested, take_nested

PCO_CELLS_MIN = 24  # for fewer values, pcodec's header outweighs the savings
STRIDE_CELLS_MIN = 3
SAMPLE_CELLS = 512
AUTO_CELLS_MIN = 1_024  # values needed to try pcodec's own search (odd steps, low precision), which costs 30 us
RUNS_FACTOR = 8  # average run length from which RUNS is used
FEW_CELLS = 256  # at fast levels, pages up to this size get a heuristic instead of trials
HINT_CELLS_MAX = 1_024  # longer pages are worth a trial
GROWTH_MAX = 1.25  # trials are repeated if the bytes per value grow by more than this factor
SHRINKAGE_MAX = 1.25  # a hint is ignored if the column compresses this much better than the hinted one
EXPONENT_MAX = 10
_POWERS = 10.0 ** np.arange(EXPONENT_MAX + 1)[:, None]
DECIMAL_BITS_MAX = 2.0**50  # largest scaled number; beyond it decimals are as dense as doubles
VALUES_PER_EXCEPTION = 32  # at most one in this many values may be an exception
LINE_CELLS_MIN = tunable(16, tiny_pages=2)  # the average length of the lines of a LINES page
SLOW_PLAN_FACTOR = 1.08  # a plan that decodes more slowly must save this much space
BIT_PACKING_LEVEL = 0  # of pcodec: without entropy coding, pages encode five times and decode twice as fast
BIT_PACKED_PAGES_MAX = 15  # consecutive pages; the next one measures again what entropy coding would save

_DECIMAL = struct.Struct("<BBxxI")  # exponent, bytes per integer, number of exceptions
_STRIDE = struct.Struct("<qq")  # first number, step
_JUMPS = struct.Struct("<qI")  # the unit of the jumps between lines, and their number
PCO_BATCH = 256  # pcodec can stop decoding only at a multiple of this many values


@dataclass(frozen=True, slots=True)
class _EncodingPlan:
    """The encoding chosen for a numeric column.

    `delta` is pcodec's delta order, or None for its own search. `exponent` is the number of decimals for DECIMAL, or
    None. `trend` selects STRIDE, and `runs` selects RUNS.
    """

    delta: int | None
    exponent: int | None = None
    trend: bool = False
    runs: bool = False

    @property
    def weight(self) -> float:
        """The penalty factor on this encoding's size when encodings are compared; above 1 if it decodes slowly."""
        return SLOW_PLAN_FACTOR if self.trend or self.delta in (None, 2) else 1.0


# Maps (column name, dtype character, (decimals, likely delta order)) to (plan, bytes per value). Short pages use the
# key ("", dtype character, None).
EncodingHints = dict[tuple[str, str, tuple[int | None, int] | None], tuple[_EncodingPlan, float]]


@lru_cache(maxsize=64)
def _config(level: int, delta: int | None) -> ChunkConfig:
    if delta is None:
        return ChunkConfig(compression_level=level)
    spec = DeltaSpec.try_consecutive(delta) if delta else DeltaSpec.no_op()
    return ChunkConfig(compression_level=level, mode_spec=ModeSpec.classic(), delta_spec=spec)


def _bits(values: Array) -> Array:
    return values.view(np.dtype(f"u{values.dtype.itemsize}"))


def _encode_plain(values: Array) -> Encoded:
    return Codec.PLAIN, values.astype(values.dtype.newbyteorder("<"), copy=False).tobytes()


def _encode_pco(values: Array, level: int, delta: int | None) -> Encoded:
    if len(values) >= PCO_CELLS_MIN:
        packed: bytes = standalone.simple_compress(values, _config(level, delta))
        if len(packed) < values.nbytes:
            return Codec.PCO, packed
    return _encode_plain(values)


class NumberEncoder:
    """Encodes the pages of one INT32, INT64, FLOAT or DOUBLE column at a pcodec compression level.

    The columns of a file share `hints` to avoid trials. A short page reuses the last plan for its dtype unless the
    result is much larger. A column reuses the plan of another device's column with the same `name` if both compress
    about equally.
    """

    def __init__(self, level: int, hints: EncodingHints | None = None, name: str = "") -> None:
        self._level = level
        self._hints: EncodingHints = {} if hints is None else hints
        self._name = name
        self._plan: _EncodingPlan | None = None
        self._expected = 0.0  # bytes per value under the current plan

    def encode(self, values: Array) -> Encoded:
        """Encode one page. `values` must be non-empty, contiguous and in native byte order."""
        if len(values) < PCO_CELLS_MIN:
            return encode_few(values)
        if values.dtype.kind == "i" and _is_line(values):
            return _encode_stride(values)
        kind, is_short, is_first = values.dtype.char, len(values) <= HINT_CELLS_MAX, self._plan is None
        if is_first and is_short:
            self._plan, self._expected = self._hints.get(("", kind, None), (None, 0.0))
        if self._plan is not None:
            encoded = _encode(values, self._plan, self._level)
            if len(encoded[1]) <= GROWTH_MAX * self._expected * len(values):
                return encoded
        sample = _sample(values, self._level)
        exponent = decimals_of(sample) if values.dtype.kind == "f" else None
        key = (self._name, kind, (exponent, _likely_order(sample)))
        if self._name and is_first and not is_short and key in self._hints:
            plan, expected = self._hints[key]
            encoded = self._adopt_plan(values, plan)
            if expected / SHRINKAGE_MAX <= self._expected <= GROWTH_MAX * expected:
                return encoded
        plan = _choose_plan(values, self._level, exponent)
        encoded = self._adopt_plan(values, plan)
        self._hints["", kind, None] = self._hints[key] = (plan, self._expected)
        return encoded

    def _adopt_plan(self, values: Array, plan: _EncodingPlan) -> Encoded:
        """Encode a page with `plan`, and make that plan and the resulting size the baseline for later pages."""
        encoded = _encode(values, plan, self._level)
        self._plan, self._expected = plan, len(encoded[1]) / len(values)
        return encoded


class FastNumberEncoder(NumberEncoder):
    """A number encoder for long columns that bit-packs a page unless entropy coding makes it much smaller."""

    def __init__(self, level: int, hints: EncodingHints | None = None, name: str = "") -> None:
        super().__init__(level, hints, name)
        self._coded_bytes = 0.0  # per cell of the last page with entropy coding
        self._pages = self._misses = 0

    def encode(self, values: Array) -> Encoded:
        if self._level == BIT_PACKING_LEVEL:
            return super().encode(values)
        self._pages += 1
        if self._pages % (BIT_PACKED_PAGES_MAX + 1) == 0:
            self._misses = 0
        elif self._plan is not None and not self._plan.runs and self._misses < 2 and len(values) > HINT_CELLS_MAX:
            packed = _encode(values, self._plan, BIT_PACKING_LEVEL)
            if len(packed[1]) <= SLOW_PLAN_FACTOR * self._coded_bytes * len(values):
                self._misses = 0
                return packed
            self._misses += 1 if len(packed[1]) <= GROWTH_MAX * self._coded_bytes * len(values) else 2
        encoded = super().encode(values)
        self._coded_bytes = len(encoded[1]) / len(values)
        return encoded


def encode_few(values: Array) -> Encoded:
    """Encode fewer than `PCO_CELLS_MIN` values, as STRIDE if they are evenly spaced integers, otherwise as PLAIN."""
    if values.dtype.kind == "i" and len(values) >= STRIDE_CELLS_MIN and _is_line(values):
        return _encode_stride(values)
    return _encode_plain(values)


def _encode_stride(values: Array) -> Encoded:
    return Codec.STRIDE, _STRIDE.pack(int(values[0]), int(values[1]) - int(values[0]))


def _is_line(values: Array) -> bool:
    first, step = int(values[0]), int(values[1]) - int(values[0])
    if int(values[-1]) - first != step * (len(values) - 1) or not -(1 << 62) < step < 1 << 62:
        return False
    return bool((values[1:] - values[:-1] == step).all())


def _encode(values: Array, plan: _EncodingPlan, level: int) -> Encoded:
    encoded: Encoded | None = None
    if plan.runs:
        encoded = encode_runs(values, level)
    elif plan.exponent is not None:
        encoded = _encode_decimal(values, plan.exponent, plan.delta, level)
    elif plan.trend:
        encoded = _encode_trend(values, plan.delta, level)
    if encoded is None:
        delta = plan.delta if plan.exponent is None and not plan.trend and not plan.runs else 1
        encoded = _encode_pco(values, level, delta)
    return encoded if len(encoded[1]) < values.nbytes else _encode_plain(values)


# --- choosing an encoding ---------------------------------------------------------------------------------------------


def _sample(values: Array, level: int) -> Array:
    if level == BIT_PACKING_LEVEL:  # the extremes decide the size, and a sample would miss them
        return values
    return values[: 8 * SAMPLE_CELLS if level >= THOROUGH_LEVEL else SAMPLE_CELLS]


def _choose_plan(values: Array, level: int, exponent: int | None) -> _EncodingPlan:
    """Return the plan with the best trade-off between the size of a sample and decoding speed."""
    thorough, sample = level >= THOROUGH_LEVEL, _sample(values, level)
    bits = _bits(sample)
    if RUNS_FACTOR * (1 + np.count_nonzero(bits[1:] != bits[:-1])) <= len(sample):
        return _EncodingPlan(0, runs=True)
    if len(values) <= FEW_CELLS and not thorough:
        return _EncodingPlan(_likely_order(values), exponent)
    orders = (1, 0, 2) if thorough else (1, 0)
    plans: list[_EncodingPlan] = []
    if exponent is not None:
        plans += [_EncodingPlan(order, exponent) for order in orders]
    plans += [_EncodingPlan(order) for order in orders]
    if thorough and values.dtype.kind == "i":
        plans += [_EncodingPlan(order, trend=True) for order in (0, 1)]
    if len(values) >= AUTO_CELLS_MIN and level != BIT_PACKING_LEVEL:
        plans.append(_EncodingPlan(None))
    return min(plans, key=lambda plan: plan.weight * len(_encode(sample, plan, level)[1]))


def _likely_order(values: Array) -> int:
    """Guess the best delta order: 1 if values are closer to their neighbors than to their mean, otherwise 0."""
    cells = values.astype(np.float64, copy=False)
    with np.errstate(all="ignore"):
        steps, spread = np.abs(cells[1:] - cells[:-1]).sum(), np.abs(cells - cells.sum() / len(cells)).sum()
    return int(steps < spread)


def decimals_of(sample: Array) -> int | None:
    """Return the fewest decimals that represent nearly all values exactly, or None if there is no such number."""
    numbers = sample[:: max(1, len(sample) // 64)].astype(np.float64)
    with np.errstate(all="ignore"):
        scaled = np.rint(numbers * _POWERS)
        exact = (scaled / _POWERS).astype(sample.dtype, copy=False) == numbers.astype(sample.dtype, copy=False)
        exact &= np.abs(scaled) < DECIMAL_BITS_MAX
    enough = np.count_nonzero(exact, axis=1) >= len(numbers) - len(numbers) // VALUES_PER_EXCEPTION
    return int(np.argmax(enough)) if enough.any() else None


# --- DECIMAL ----------------------------------------------------------------------------------------------------------


def _encode_decimal(values: Array, exponent: int, delta: int | None, level: int) -> Encoded | None:
    """Encode floats as integers scaled by 10^exponent. Return None if too many values have more decimals."""
    limit = len(values) // VALUES_PER_EXCEPTION
    power = 10.0**exponent
    with np.errstate(all="ignore"):
        scaled = np.multiply(values, power, dtype=np.float64)
        np.rint(scaled, out=scaled)
        for width in ("i4", "i8"):
            integers: Array = scaled.astype(width)
            different = _bits((integers / power).astype(values.dtype, copy=False)) != _bits(values)
            count = int(np.count_nonzero(different))
            if count <= limit:
                break
        else:
            return None
    head = _DECIMAL.pack(exponent, integers.dtype.itemsize, count)
    if not count:
        return Codec.DECIMAL, head + pack_nested(_encode_pco(integers, level, delta))
    exception_indexes = np.flatnonzero(different)
    # Replace each exception by the preceding value, so that the deltas stay small.
    last_exact = np.maximum.accumulate(np.where(different, 0, np.arange(len(values))))
    integers = integers[last_exact]
    if different[0]:
        integers[: int(np.argmin(different))] = integers[int(np.argmin(different))]
    return Codec.DECIMAL, b"".join(
        (
            head,
            exception_indexes.astype("<u4").tobytes(),
            _encode_plain(values[exception_indexes])[1],
            pack_nested(_encode_pco(integers, level, delta)),
        )
    )


def _decode_decimal(data: bytes, out: Array) -> None:
    exponent, width, exceptions = _DECIMAL.unpack_from(data)
    count = len(out)
    if exponent > EXPONENT_MAX or width not in (4, 8) or exceptions > count:
        raise CorruptData(f"a decimal page of {count} numbers has exponent {exponent}, {exceptions} exceptions")
    codec, version, inner, end = take_nested(data, _DECIMAL.size + exceptions * (4 + out.itemsize))
    if end != len(data):
        raise CorruptData(f"a decimal page of {count} numbers has {len(data) - end} bytes too many")
    integers = np.empty(count, np.int32 if width == 4 else np.int64)
    decode_into(codec, version, inner, integers)
    np.divide(integers, 10.0**exponent, out=out)
    if exceptions:
        indexes = np.frombuffer(data, "<u4", exceptions, _DECIMAL.size)
        if int(indexes.max()) >= count:
            raise CorruptData(f"a decimal page of {count} numbers has an exception at index {indexes.max()}")
        _bits(out)[indexes] = np.frombuffer(data, f"<u{out.itemsize}", exceptions, _DECIMAL.size + indexes.nbytes)


# --- STRIDE -----------------------------------------------------------------------------------------------------------


def _encode_trend(values: Array, delta: int | None, level: int) -> Encoded | None:
    """Encode integers as offsets from the line through the first and last. Return None if they exceed 32 bits."""
    first = int(values[0])
    step = round((int(values[-1]) - first) / (len(values) - 1))
    if not -(1 << 62) < step < 1 << 62:
        return None
    with np.errstate(over="ignore"):
        residuals = values - _line(values.dtype, first, step, len(values))
    if int(residuals.min()) < -(1 << 31) or int(residuals.max()) >= 1 << 31:
        return None
    return Codec.STRIDE, _STRIDE.pack(first, step) + pack_nested(_encode_pco(residuals.astype(np.int32), level, delta))


@cached("line_steps", 16)
def _cached_multiples(step: int, count: int) -> Array:
    return np.arange(count, dtype=np.int64) * step


def _multiples(step: int, count: int) -> Array:
    """Return the first `count` multiples of `step`. The array may be cached, so do not modify it."""
    return _cached_multiples(step, count) if count <= COMPACTED_PAGE_ROWS else np.arange(count, dtype=np.int64) * step


def _line(dtype: np.dtype[Any], first: int, step: int, count: int) -> Array:
    return (_multiples(step, count) + first).astype(dtype, copy=False)


def _decode_stride(data: bytes, out: Array) -> None:
    first, step = _STRIDE.unpack_from(data)
    np.add(_multiples(step, len(out)), first, out=out)
    if len(data) > _STRIDE.size:
        codec, version, inner, end = take_nested(data, _STRIDE.size)
        if end != len(data):
            raise CorruptData(f"a page of {len(out)} numbers has {len(data) - end} bytes too many")
        out += decode_numbers(np.dtype(np.int32), codec, version, inner, len(out))


# --- LINES ------------------------------------------------------------------------------------------------------------


def encode_lines(times: Array, level: int) -> Encoded | None:
    """Encode INT64 values as several long arithmetic sequences with one step, or return None if they are not."""
    if len(times) < 2 * LINE_CELLS_MIN:
        return None
    steps = times[1:] - times[:-1]
    step = int(np.sort(steps[:LINE_CELLS_MIN])[LINE_CELLS_MIN // 2])
    (breaks,) = (steps != step).nonzero()
    if not 0 < len(breaks) < len(times) // LINE_CELLS_MIN:
        return None
    jumps = steps[breaks] - step
    scale = max(1, int(np.gcd.reduce(jumps)))
    lengths = np.diff(breaks, prepend=-1).astype(np.int32)
    nested = (
        _encode_stride(part) if len(part) > 2 and _is_line(part) else _encode_pco(part, level, 0)
        for part in (jumps // scale, lengths)
    )
    head = _STRIDE.pack(int(times[0]), step) + _JUMPS.pack(scale, len(breaks))
    return Codec.LINES, head + b"".join(map(pack_nested, nested))


def _decode_lines(data: bytes, out: Array) -> None:
    first, step = _STRIDE.unpack_from(data)
    offsets, lengths = _line_offsets(data[_STRIDE.size :], len(out))
    np.add((offsets + first).repeat(lengths), _multiples(step, len(out)), out=out)


@cached("line_offsets", 256)
def _line_offsets(data: bytes, count: int) -> tuple[Array, Array]:
    """Decode the offset and length of each line of a LINES page. Cached, since regular data repeats them."""
    scale, breaks = _JUMPS.unpack_from(data)
    if not 0 < breaks < count:
        raise CorruptData(f"a page of {count} numbers has {breaks + 1} lines")
    offsets, lengths = np.zeros(breaks + 1, np.int64), np.zeros(breaks + 1, np.int32)
    codec, version, inner, end = take_nested(data, _JUMPS.size)
    decode_into(codec, version, inner, offsets[1:])
    codec, version, inner, end = take_nested(data, end)
    decode_into(codec, version, inner, lengths[:-1])
    if end != len(data):
        raise CorruptData(f"a page of {count} numbers has {len(data) - end} bytes too many")
    lengths[-1] = count - int(lengths.sum())  # `repeat` rejects negative lengths
    return offsets.cumsum() * scale, lengths.astype(np.intp)


# --- RUNS -------------------------------------------------------------------------------------------------------------


def encode_runs(values: Array, level: int) -> Encoded:
    """Run-length encode numbers or booleans. Boolean runs alternate, so only their first value is stored."""
    bits = _bits(values)
    starts = np.flatnonzero(np.concatenate(([True], bits[1:] != bits[:-1])))
    lengths = np.diff(starts, append=len(values)).astype(np.int32)
    is_boolean = values.dtype == np.bool_
    first = (Codec.PLAIN, values[:1].tobytes()) if is_boolean else _encode_best_pco(values[starts], level)
    return Codec.RUNS, struct.pack("<I", len(starts)) + pack_nested(first) + pack_nested(
        _encode_best_pco(lengths, level)
    )


def encode_marked_rows(rows: Array, count: int, level: int) -> Encoded:
    """Run-length encode `count` booleans that are true at the ascending `rows`, of which there is at least one."""
    (gaps,) = (rows[1:] != rows[:-1] + 1).nonzero()
    edges = np.empty(2 * len(gaps) + 4, np.int32)
    edges[0], edges[1], edges[-2], edges[-1] = 0, rows[0], rows[-1] + 1, count
    edges[2:-2:2] = rows[gaps] + 1
    edges[3:-2:2] = rows[gaps + 1]
    is_first_marked = rows.item(0) == 0
    lengths = (edges[1:] - edges[:-1])[int(is_first_marked) : -1 if rows.item(-1) == count - 1 else None]
    first = pack_nested((Codec.PLAIN, bytes([is_first_marked])))
    return Codec.RUNS, struct.pack("<I", len(lengths)) + first + pack_nested(_encode_pco(lengths, level, 0))


def _encode_best_pco(values: Array, level: int) -> Encoded:
    return min((_encode_pco(values, level, order) for order in (0, 1)), key=lambda encoded: len(encoded[1]))


def decode_runs(dtype: np.dtype[Any], data: bytes, count: int) -> Array:
    """Decode a run-length encoded page of `count` values."""
    return np.repeat(*runs_of_page(dtype, data, count))


def runs_of_page(dtype: np.dtype[Any], data: bytes, count: int) -> tuple[Array, Array]:
    """Return the value and the length of each run in a run-length encoded page of `count` values."""
    (runs,) = struct.unpack_from("<I", data)
    if not 0 < runs <= count:
        raise CorruptData(f"a page of {count} cells has {runs} runs")
    codec, version, inner, offset = take_nested(data, 4)
    if dtype == np.bool_:
        if len(inner) != 1 or inner[0] > 1:
            raise CorruptData("a run-length encoded boolean page lacks its first value")
        starts = np.zeros(runs, np.bool_)
        starts[1 - inner[0] :: 2] = True
    else:
        starts = decode_numbers(dtype, codec, version, inner, runs)
    codec, version, inner, end = take_nested(data, offset)
    lengths = decode_numbers(np.dtype(np.int32), codec, version, inner, runs)
    if end != len(data) or int(lengths.min()) < 1 or int(lengths.sum(dtype=np.int64)) != count:
        raise CorruptData(f"the runs of a page do not add up to {count} cells")
    return starts, lengths


# --- decoding ---------------------------------------------------------------------------------------------------------


def decode_slice(codec: int, version: int, data: bytes, count: int, rows: slice, out: Array) -> None:
    """Decode consecutive rows of a page of `count` numbers into `out`, skipping what the codec allows of the rest."""
    if len(out) == count:
        decode_into(codec, version, data, out)
    elif scaled := _first_scaled(out.dtype, codec, version, data, count, rows.stop):
        integers, power = scaled
        np.divide(integers[rows], power, out=out)
    else:
        out[:] = _decode_first(out.dtype, codec, version, data, count, rows.stop)[rows]


def _first_scaled(
    dtype: np.dtype[Any], codec: int, version: int, data: bytes, count: int, needed: int
) -> tuple[Array, float] | None:
    """Return at least the first `needed` integers of a DECIMAL page, and their divisor.

    Return None if the page has exceptions, a malformed header or another codec.
    """
    if version != CODEC_VERSION or codec != Codec.DECIMAL or dtype.kind != "f" or len(data) <= _DECIMAL.size:
        return None
    exponent, width, exceptions = _DECIMAL.unpack_from(data)
    if exponent > EXPONENT_MAX or width not in (4, 8) or exceptions:
        return None
    codec, version, inner, end = take_nested(data, _DECIMAL.size)
    if end != len(data):
        return None
    return _decode_first(np.dtype(f"i{width}"), codec, version, inner, count, needed), 10.0**exponent


def _decode_first(dtype: np.dtype[Any], codec: int, version: int, data: bytes, count: int, needed: int) -> Array:
    """Decode at least the first `needed` values of a numeric page that has `count` values."""
    if version == CODEC_VERSION and codec == Codec.PCO:
        values = np.empty(min(count, -(-needed // PCO_BATCH) * PCO_BATCH), dtype)
        _decode_pco(data, count, values)
        return values
    return decode_numbers(dtype, codec, version, data, count)


def decode_numbers(dtype: np.dtype[Any], codec: int, version: int, data: bytes, count: int) -> Array:
    """Decode a page of exactly `count` numbers into a native array. Raises CorruptData if it is malformed."""
    values = np.empty(count, dtype)
    decode_into(codec, version, data, values)
    return values


def decode_into(codec: int, version: int, data: bytes, out: Array) -> None:
    """Decode a page into a contiguous native array. Raises CorruptData unless it has exactly that many numbers."""
    if version != CODEC_VERSION:
        raise CorruptData(f"a page has unsupported codec version {version} (supported: {CODEC_VERSION})")
    try:
        if codec == Codec.PCO:
            _decode_pco(data, len(out), out)
        elif codec == Codec.DECIMAL and out.dtype.kind == "f":
            _decode_decimal(data, out)
        elif codec == Codec.PLAIN:
            if len(data) != out.nbytes:
                raise CorruptData(f"a page of {len(out)} numbers holds {len(data)} bytes")
            out[:] = np.frombuffer(data, out.dtype.newbyteorder("<"))
        elif codec == Codec.STRIDE and out.dtype.kind == "i":
            _decode_stride(data, out)
        elif codec == Codec.LINES and out.dtype == np.int64:
            _decode_lines(data, out)
        elif codec == Codec.RUNS:
            out[:] = decode_runs(out.dtype, data, len(out))
        else:
            raise CorruptData(f"a numeric page has unsupported codec {codec}")
    except (struct.error, ValueError, OverflowError) as error:
        raise CorruptData(f"a page of {len(out)} numbers cannot be decoded: {error}") from error


def _decode_pco(data: bytes, count: int, out: Array) -> None:
    """Decode the start of a pcodec page into `out`, whose length is `count` or a multiple of `PCO_BATCH`."""
    try:
        progress = standalone.simple_decompress_into(data, out)
    except (RuntimeError, TypeError) as error:
        raise CorruptData(f"a page of {count} numbers cannot be decoded: {error}") from error
    if progress.n_processed != len(out) or (len(out) == count and not progress.finished):
        raise CorruptData(f"a page of {count} numbers holds {progress.n_processed} or more")
