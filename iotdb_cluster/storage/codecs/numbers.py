"""Pages of numbers to bytes and back; docs/design/chunk-file.md shows the bytes.

    PLAIN    little-endian, as they are
    PCO      a pcodec stand-alone file
    STRIDE   a straight line and what differs from it: regular times take 16 bytes a page
    DECIMAL  floating numbers with few decimals as whole numbers, bit for bit: what does not come back exactly (NaN,
             infinities, -0.0, other numbers) stands beside them as it was
    RUNS     each run of equal numbers once, and the lengths of the runs
    LINES    several straight lines with one step: the regular times of several devices

A `NumberEncoder` finds on the first page of a column what suits it, by trial on a sample, and stays with that until
pages grow: trials cost more than encoding.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
from pcodec import ChunkConfig, DeltaSpec, ModeSpec, standalone

from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.columns import Array
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import COMPACTED_PAGE_ROWS
from iotdb_cluster.storage.codecs.compression import THOROUGH_LEVEL
from iotdb_cluster.storage.codecs.ids import CODEC_VERSION, Codec, Encoded, pack_nested, take_nested

PCO_CELLS_MIN = 24  # below that its head outweighs what it saves
STRIDE_CELLS_MIN = 3
SAMPLE_CELLS = 512
AUTO_CELLS_MIN = 1_024  # pcodec's own search (strange steps, floats of fewer bits) costs 30 us
RUNS_FACTOR = 8  # runs are worth it where they are on average so long
FEW_CELLS = 256  # of so few a glance says what suits them, where time counts more than size
HINT_CELLS_MAX = 1_024  # longer pages are worth a trial
GROWTH_MAX = 1.25  # a page that needs so many times the bytes a cell of the first one: look anew
SHRINKAGE_MAX = 1.25  # a column that needs so many times fewer than its namesake is of another kind
EXPONENT_MAX = 10
_POWERS = 10.0 ** np.arange(EXPONENT_MAX + 1)[:, None]
DECIMAL_BITS_MAX = 2.0**50  # of a scaled number; beyond it decimals are no sparser than doubles
EXCEPTIONS_PART = 32  # of so many cells one may be an exception
LINE_CELLS_MIN = 16  # the average length of the lines of a LINES page
SLOW_PLAN_FACTOR = 1.08  # a plan that decodes more slowly must save this much space
BIT_PACKING_LEVEL = 0  # of pcodec: without entropy coding, pages encode five times and decode twice as fast
BIT_PACKED_PAGES_MAX = 15  # in a row; the next page measures again what entropy coding would save

_DECIMAL = struct.Struct("<BBxxI")  # exponent, bytes of a whole number, exceptions
_STRIDE = struct.Struct("<qq")  # first number, step
_JUMPS = struct.Struct("<qI")  # the unit of the jumps between lines, and their number
PCO_BATCH = 256  # numbers that pcodec decodes at once: it stops only behind such a batch


@dataclass(frozen=True, slots=True)
class _Plan:
    """How a column is encoded: pcodec's delta order (None: its own search), decimals (None: as it is), ..."""

    delta: int | None
    exponent: int | None = None
    trend: bool = False
    runs: bool = False

    @property
    def weight(self) -> float:
        """The factor by which the size of a trial is multiplied, to account for the time to decode it."""
        return SLOW_PLAN_FACTOR if self.trend or self.delta in (None, 2) else 1.0


# (column's name, dtype's character, (decimals, likely order)) -> (plan, bytes a cell); ("", character, None) for
# short pages
Hints = dict[tuple[str, str, tuple[int | None, int] | None], tuple[_Plan, float]]


@lru_cache(maxsize=64)
def _config(level: int, delta: int | None) -> ChunkConfig:
    if delta is None:
        return ChunkConfig(compression_level=level)
    spec = DeltaSpec.try_consecutive(delta) if delta else DeltaSpec.no_op()
    return ChunkConfig(compression_level=level, mode_spec=ModeSpec.classic(), delta_spec=spec)


def _bits(values: Array) -> Array:
    return values.view(np.dtype(f"u{values.dtype.itemsize}"))


def _plain(values: Array) -> Encoded:
    return Codec.PLAIN, values.astype(values.dtype.newbyteorder("<"), copy=False).tobytes()


def _pco(values: Array, level: int, delta: int | None) -> Encoded:
    if len(values) >= PCO_CELLS_MIN:
        packed: bytes = standalone.simple_compress(values, _config(level, delta))
        if len(packed) < values.nbytes:
            return Codec.PCO, packed
    return _plain(values)


class NumberEncoder:
    """Encodes the pages of one column of INT32, INT64, FLOAT or DOUBLE; `level` is pcodec's.

    `hints` is shared by the columns of a file. A short page takes what suited the last one of its dtype if that makes
    it no larger; a column takes what suited the last one of its `name`, of another device, if both shrink alike.
    """

    def __init__(self, level: int, hints: Hints | None = None, name: str = "") -> None:
        self._level = level
        self._hints: Hints = {} if hints is None else hints
        self._name = name
        self._plan: _Plan | None = None
        self._expected = 0.0  # bytes a cell

    def encode(self, values: Array) -> Encoded:
        """`values` are native and contiguous, at least one cell."""
        if len(values) < PCO_CELLS_MIN:
            return encode_few(values)
        if values.dtype.kind == "i" and _is_line(values):
            return _stride(values)
        kind, is_short, is_first = values.dtype.char, len(values) <= HINT_CELLS_MAX, self._plan is None
        if is_first and is_short:
            self._plan, self._expected = self._hints.get(("", kind, None), (None, 0.0))
        if self._plan is not None:
            encoded = _encode(values, self._plan, self._level)
            if len(encoded[1]) <= GROWTH_MAX * self._expected * len(values):
                return encoded
        sample = _sample(values, self._level)
        exponent = _exponent_of(sample) if values.dtype.kind == "f" else None
        key = (self._name, kind, (exponent, _likely_order(sample)))
        if self._name and is_first and not is_short and key in self._hints:
            plan, expected = self._hints[key]
            encoded = self._begin(values, plan)
            if expected / SHRINKAGE_MAX <= self._expected <= GROWTH_MAX * expected:
                return encoded
        plan = _choose(values, self._level, exponent)
        encoded = self._begin(values, plan)
        self._hints["", kind, None] = self._hints[key] = (plan, self._expected)
        return encoded

    def _begin(self, values: Array, plan: _Plan) -> Encoded:
        """What comes next is to be like this page."""
        encoded = _encode(values, plan, self._level)
        self._plan, self._expected = plan, len(encoded[1]) / len(values)
        return encoded


class FastNumberEncoder(NumberEncoder):
    """Uses bit packing for pages that entropy coding would not make much smaller. For columns of many pages."""

    def __init__(self, level: int, hints: Hints | None = None, name: str = "") -> None:
        super().__init__(level, hints, name)
        self._coded_bytes = 0.0  # per cell of the last page with entropy coding
        self._pages = self._misses = 0

    def encode(self, values: Array) -> Encoded:
        self._pages += 1
        if self._pages % (BIT_PACKED_PAGES_MAX + 1) == 0:
            self._misses = 0
        elif self._plan is not None and not self._plan.runs and self._misses < 2 and len(values) > HINT_CELLS_MAX:
            packed = _encode(values, self._plan, BIT_PACKING_LEVEL)
            if len(packed[1]) <= SLOW_PLAN_FACTOR * self._coded_bytes * len(values):
                self._misses = 0
                return packed
            self._misses += 1
        encoded = super().encode(values)
        self._coded_bytes = len(encoded[1]) / len(values)
        return encoded


def encode_few(values: Array) -> Encoded:
    """`NumberEncoder.encode` of fewer than PCO_CELLS_MIN cells, which no column's plan changes."""
    if values.dtype.kind == "i" and len(values) >= STRIDE_CELLS_MIN and _is_line(values):
        return _stride(values)
    return _plain(values)


def _stride(values: Array) -> Encoded:
    return Codec.STRIDE, _STRIDE.pack(int(values[0]), int(values[1]) - int(values[0]))


def _is_line(values: Array) -> bool:
    first, step = int(values[0]), int(values[1]) - int(values[0])
    if int(values[-1]) - first != step * (len(values) - 1) or not -(1 << 62) < step < 1 << 62:
        return False
    return bool((values[1:] - values[:-1] == step).all())


def _encode(values: Array, plan: _Plan, level: int) -> Encoded:
    encoded: Encoded | None = None
    if plan.runs:
        encoded = encode_runs(values, level)
    elif plan.exponent is not None:
        encoded = _encode_decimal(values, plan.exponent, plan.delta, level)
    elif plan.trend:
        encoded = _encode_trend(values, plan.delta, level)
    if encoded is None:
        delta = plan.delta if plan.exponent is None and not plan.trend and not plan.runs else 1
        encoded = _pco(values, level, delta)
    return encoded if len(encoded[1]) < values.nbytes else _plain(values)


# --- what suits a column ----------------------------------------------------------------------------------------------


def _sample(values: Array, level: int) -> Array:
    return values[: 8 * SAMPLE_CELLS if level >= THOROUGH_LEVEL else SAMPLE_CELLS]


def _choose(values: Array, level: int, exponent: int | None) -> _Plan:
    """Return the plan with the best trade-off between the size of a sample and decoding speed."""
    thorough, sample = level >= THOROUGH_LEVEL, _sample(values, level)
    bits = _bits(sample)
    if RUNS_FACTOR * (1 + np.count_nonzero(bits[1:] != bits[:-1])) <= len(sample):
        return _Plan(0, runs=True)
    if len(values) <= FEW_CELLS and not thorough:
        return _Plan(_likely_order(values), exponent)
    orders = (1, 0, 2) if thorough else (1, 0)
    plans: list[_Plan] = []
    if exponent is not None:
        plans += [_Plan(order, exponent) for order in orders]
    plans += [_Plan(order) for order in orders]
    if thorough and values.dtype.kind == "i":
        plans += [_Plan(order, trend=True) for order in (0, 1)]
    if len(values) >= AUTO_CELLS_MIN:
        plans.append(_Plan(None))
    return min(plans, key=lambda plan: plan.weight * len(_encode(sample, plan, level)[1]))


def _likely_order(values: Array) -> int:
    """Whether neighbours differ by less (1) than numbers do from their mean (0)."""
    cells = values.astype(np.float64, copy=False)
    with np.errstate(all="ignore"):
        steps, spread = np.abs(cells[1:] - cells[:-1]).sum(), np.abs(cells - cells.sum() / len(cells)).sum()
    return int(steps < spread)


def _exponent_of(sample: Array) -> int | None:
    """With how many decimals nearly all numbers come back bit for bit; None where that is not so."""
    numbers = sample[:: max(1, len(sample) // 64)].astype(np.float64)
    with np.errstate(all="ignore"):
        scaled = np.rint(numbers * _POWERS)
        exact = (scaled / _POWERS).astype(sample.dtype, copy=False) == numbers.astype(sample.dtype, copy=False)
        exact &= np.abs(scaled) < DECIMAL_BITS_MAX
    enough = np.count_nonzero(exact, axis=1) >= len(numbers) - len(numbers) // EXCEPTIONS_PART
    return int(np.argmax(enough)) if enough.any() else None


# --- DECIMAL ----------------------------------------------------------------------------------------------------------


def _encode_decimal(values: Array, exponent: int, delta: int | None, level: int) -> Encoded | None:
    """None where too many numbers have more decimals."""
    limit = len(values) // EXCEPTIONS_PART
    power = 10.0**exponent
    with np.errstate(all="ignore"):
        scaled = np.multiply(values, power, dtype=np.float64)
        np.rint(scaled, out=scaled)
        for width in ("i4", "i8"):
            whole: Array = scaled.astype(width)
            different = _bits((whole / power).astype(values.dtype, copy=False)) != _bits(values)
            count = int(np.count_nonzero(different))
            if count <= limit:
                break
        else:
            return None
    places = np.flatnonzero(different) if count else np.empty(0, np.int64)
    if count:
        # an exception takes the number before it, so that differences stay small
        good = np.maximum.accumulate(np.where(different, 0, np.arange(len(values))))
        whole = whole[good]
        if different[0]:
            whole[: int(np.argmin(different))] = whole[int(np.argmin(different))]
    head = _DECIMAL.pack(exponent, whole.dtype.itemsize, count)
    return Codec.DECIMAL, b"".join(
        (
            head,
            places.astype("<u4").tobytes(),
            _plain(values[places])[1],
            pack_nested(_pco(whole, level, delta)),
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
    whole = np.empty(count, np.int32 if width == 4 else np.int64)
    decode_into(codec, version, inner, whole)
    np.divide(whole, 10.0**exponent, out=out)
    if exceptions:
        indexes = np.frombuffer(data, "<u4", exceptions, _DECIMAL.size)
        if int(indexes.max()) >= count:
            raise CorruptData(f"a decimal page of {count} numbers has an exception at index {indexes.max()}")
        _bits(out)[indexes] = np.frombuffer(data, f"<u{out.itemsize}", exceptions, _DECIMAL.size + indexes.nbytes)


# --- STRIDE -----------------------------------------------------------------------------------------------------------


def _encode_trend(values: Array, delta: int | None, level: int) -> Encoded | None:
    """A line through the ends, and small differences from it; None where they are not small."""
    first = int(values[0])
    step = round((int(values[-1]) - first) / (len(values) - 1))
    if not -(1 << 62) < step < 1 << 62:
        return None
    with np.errstate(over="ignore"):
        rest = values - _line(values.dtype, first, step, len(values))
    if int(rest.min()) < -(1 << 31) or int(rest.max()) >= 1 << 31:
        return None
    return Codec.STRIDE, _STRIDE.pack(first, step) + pack_nested(_pco(rest.astype(np.int32), level, delta))


@cached("line_steps", 16)
def _cached_multiples(step: int, count: int) -> Array:
    return np.arange(count, dtype=np.int64) * step


def _multiples(step: int, count: int) -> Array:
    """Return the first multiples of a step, which must not be modified. Those for pages are cached."""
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
    """Encode INT64 as several long lines with a common step; return None if they do not have that form."""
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
        _stride(part) if len(part) > 2 and _is_line(part) else _pco(part, level, 0)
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
    """Return each line's offset from the first one, and its length. The pages of a regular fleet repeat these."""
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
    """Also of booleans, whose runs alternate: then the first stands alone."""
    bits = _bits(values)
    starts = np.flatnonzero(np.concatenate(([True], bits[1:] != bits[:-1])))
    lengths = np.diff(starts, append=len(values)).astype(np.int32)
    flags = values.dtype == np.bool_
    first = (Codec.PLAIN, values[:1].tobytes()) if flags else _nested(values[starts], level)
    return Codec.RUNS, struct.pack("<I", len(starts)) + pack_nested(first) + pack_nested(_nested(lengths, level))


def _nested(values: Array, level: int) -> Encoded:
    return min((_pco(values, level, order) for order in (0, 1)), key=lambda encoded: len(encoded[1]))


def decode_runs(dtype: np.dtype[Any], data: bytes, count: int) -> Array:
    """The inverse of `encode_runs`."""
    (runs,) = struct.unpack_from("<I", data)
    if not 0 < runs <= count:
        raise CorruptData(f"a page of {count} cells has {runs} runs")
    codec, version, inner, at = take_nested(data, 4)
    if dtype == np.bool_:
        if len(inner) != 1 or inner[0] > 1:
            raise CorruptData("a run-length encoded boolean page lacks its first value")
        starts = (np.arange(runs) + inner[0]) % 2 == 1
    else:
        starts = decode_numbers(dtype, codec, version, inner, runs)
    codec, version, inner, end = take_nested(data, at)
    lengths = decode_numbers(np.dtype(np.int32), codec, version, inner, runs)
    if end != len(data) or int(lengths.min()) < 1 or int(lengths.sum(dtype=np.int64)) != count:
        raise CorruptData(f"the runs of a page do not add up to {count} cells")
    return np.repeat(starts, lengths)


# --- decoding ---------------------------------------------------------------------------------------------------------


class Parts(NamedTuple):
    """Some cells of a page of `rows`: `length` of them from each of `starts` on, ascending multiples of it.

    The last of a page may be shorter.
    """

    starts: npt.NDArray[np.int64]  # int64[p]
    length: int
    rows: int

    @property
    def stop(self) -> int:
        """Behind the last of them."""
        return min(int(self.starts[-1]) + self.length, self.rows)

    @property
    def cells(self) -> int:
        """How many."""
        return (len(self.starts) - 1) * self.length + self.stop - int(self.starts[-1])

    def slices(self) -> list[slice]:
        return [slice(start, min(start + self.length, self.rows)) for start in self.starts.tolist()]

    def pick(self, values: Array, out: Array) -> None:
        """These cells, one after another; `values` may end behind `stop`."""
        if self.stop < int(self.starts[-1]) + self.length:
            np.concatenate([values[part] for part in self.slices()], out=out)
            return
        whole = len(values) - len(values) % self.length
        rows = values[:whole].reshape(-1, self.length)
        np.take(rows, self.starts // self.length, axis=0, out=out.reshape(-1, self.length), mode="clip")


def decode_some(
    dtype: np.dtype[Any], codec: int, version: int, data: bytes, count: int, parts: Parts, out: Array
) -> None:
    """Some of what `decode_numbers` gives, into `out`, dtype[parts.cells]: lines make no more than these."""
    if version == CODEC_VERSION and codec == Codec.STRIDE and dtype == np.int64 and len(data) == _STRIDE.size:
        first, step = _STRIDE.unpack(data)
        begins, steps = parts.starts * step + first, np.arange(parts.length) * step
        if len(out) == len(begins) * parts.length:
            np.add.outer(begins, steps, out=out.reshape(-1, parts.length))
        else:
            out[:] = np.add.outer(begins, steps).reshape(-1)[: len(out)]
        return
    needed = parts.stop
    if version == CODEC_VERSION and codec == Codec.DECIMAL and dtype.kind == "f" and len(data) > _DECIMAL.size:
        exponent, width, exceptions = _DECIMAL.unpack_from(data)
        if exponent <= EXPONENT_MAX and width in (4, 8) and not exceptions:
            inner_codec, inner_version, inner, end = take_nested(data, _DECIMAL.size)
            if end == len(data):
                whole = _decode_first(np.dtype(f"i{width}"), inner_codec, inner_version, inner, count, needed)
                if dtype.itemsize == width:
                    parts.pick(whole, out.view(whole.dtype))
                    np.divide(out.view(whole.dtype), 10.0**exponent, out=out, casting="same_kind")
                else:
                    picked = np.empty(len(out), whole.dtype)
                    parts.pick(whole, picked)
                    out[:] = np.divide(picked, 10.0**exponent)
                return
    values = _decode_first(dtype, codec, version, data, count, needed)
    parts.pick(values, out)


def _decode_first(dtype: np.dtype[Any], codec: int, version: int, data: bytes, count: int, needed: int) -> Array:
    """At least the first `needed` of what `decode_numbers` gives."""
    if version == CODEC_VERSION and codec == Codec.PCO:
        values = np.empty(min(count, -(-needed // PCO_BATCH) * PCO_BATCH), dtype)
        _decode_pco(data, count, values)
        return values
    return decode_numbers(dtype, codec, version, data, count)


def decode_numbers(dtype: np.dtype[Any], codec: int, version: int, data: bytes, count: int) -> Array:
    """Exactly `count` numbers of a native dtype; CorruptData where the bytes do not give them."""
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
    """Fill `out` with the first of `count` numbers: either all of them, or whole batches."""
    try:
        progress = standalone.simple_decompress_into(data, out)
    except (RuntimeError, TypeError) as error:
        raise CorruptData(f"a page of {count} numbers cannot be decoded: {error}") from error
    if progress.n_processed != len(out) or (len(out) == count and not progress.finished):
        raise CorruptData(f"a page of {count} numbers holds {progress.n_processed} or more")
