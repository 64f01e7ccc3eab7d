"""Page encodings: when each is chosen, exact round trips, and rejection of corrupt pages."""

from __future__ import annotations

import itertools
import random
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column, TextColumn, native
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import ShardId, Store, StoreOptions
from iotdb_cluster.storage.codecs.ids import CODEC_VERSION, Codec
from iotdb_cluster.storage.codecs.numbers import EncodingHints
from iotdb_cluster.storage.codecs.pages import PageEncoder, decode_values, encode_values
from tests.simulator.disk import SimulatedDisk

LEVELS = (4, 8)
SHARD = ShardId(1, 0)


def round_trip(kind: DataType, values: Any, level: int = 4) -> Codec:
    codec, data = encode_values(kind, values, level)
    decoded = decode_values(kind, codec, 1, data, len(values))
    if isinstance(values, TextColumn):
        assert isinstance(decoded, TextColumn)
        assert decoded.tolist() == values.tolist()
    else:
        assert not isinstance(decoded, TextColumn)
        assert decoded.dtype == values.dtype
        assert decoded.tobytes() == values.tobytes()
        assert decoded.flags.c_contiguous
    return codec


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("count", [1, 2, 3, 24, 1024, 10_240])
def test_linear_integers_use_stride_encoding_and_extremes_round_trip(count: int, level: int) -> None:
    for kind in (DataType.INT64, DataType.INT32):
        limits = np.iinfo(kind.dtype)
        for first, step in ((0, 0), (limits.min, 1), (limits.max, -3), (5, 1000), (-7, 0)):
            values = (first + np.arange(count) * step).astype(kind.dtype)
            assert round_trip(kind, values, level) is (Codec.STRIDE if count >= 3 else Codec.PLAIN)
        round_trip(kind, np.resize(np.array([limits.min, limits.max], kind.dtype), count), level)
        round_trip(kind, np.resize(np.array([limits.min, limits.max, 0], kind.dtype), count), level)


def test_jittered_and_overflowing_timestamps_round_trip() -> None:
    generator = np.random.default_rng(5)
    times = 1_700_000_000_000 + np.arange(10_000) * 1000 + generator.integers(-50, 51, 10_000)
    assert round_trip(DataType.INT64, times, 8) is Codec.STRIDE
    assert round_trip(DataType.INT64, times, 4) is Codec.PCO
    steep = np.array([-(1 << 63), (1 << 63) - 1] * 50)
    round_trip(DataType.INT64, steep, 8)
    round_trip(DataType.INT64, np.sort(generator.integers(-(1 << 63), (1 << 63) - 1, 5_000)), 8)


@pytest.mark.parametrize("kind", [DataType.DOUBLE, DataType.FLOAT])
@pytest.mark.parametrize("decimals", [0, 1, 2, 4, 7])
def test_rounded_floats_use_decimal_encoding_despite_outliers(kind: DataType, decimals: int) -> None:
    generator = np.random.default_rng(decimals)
    values = np.cumsum(generator.normal(size=5_000)).round(decimals).astype(kind.dtype)
    # For integers and 7-digit floats, pcodec alone may be just as compact.
    wanted = {Codec.DECIMAL} if 0 < decimals < 7 else {Codec.DECIMAL, Codec.PCO}
    for level in LEVELS:
        assert round_trip(kind, values, level) in wanted
    odd = [np.nan, np.inf, -np.inf, -0.0, 5e-324, 1 / 3, 2.0**40 / 3]
    for positions in (range(7), [0, 4_999], [4_999], range(2_000, 2_100)):
        sprinkled = values.copy()
        for index, position in enumerate(positions):
            sprinkled[position] = odd[index % len(odd)]
        assert round_trip(kind, sprinkled) in wanted
    payload = np.array([0x7FF8000000000123, 0xFFF0000000000001, 0x7FF0000000000001], np.uint64).view(np.float64)
    if kind is DataType.DOUBLE:
        sprinkled[10:13] = payload
        assert round_trip(kind, sprinkled) in wanted


def test_decimal_encoding_round_trips_values_beyond_32_bits() -> None:
    generator = np.random.default_rng(2)
    values = (generator.integers(0, 1 << 40, 3_000) / 100.0).astype(np.float64)
    assert round_trip(DataType.DOUBLE, values) is Codec.DECIMAL
    round_trip(DataType.DOUBLE, np.array([1e300, -1e300, 1e17, 2.5] * 100))


@pytest.mark.parametrize("level", LEVELS)
def test_repeated_values_use_run_length_encoding(level: int) -> None:
    generator = np.random.default_rng(level)
    for kind in DataType:
        if kind is DataType.TEXT:
            continue
        steps = generator.integers(0, 2 if kind is DataType.BOOLEAN else 1000, 200).astype(kind.dtype)
        values = np.repeat(steps, generator.integers(1, 100, 200))
        assert round_trip(kind, values, level) is Codec.RUNS
        round_trip(kind, np.full(2_000, steps[0]), level)
    nans = np.repeat(np.array([np.nan, -0.0, 0.0, np.inf] * 20), 64)
    round_trip(DataType.DOUBLE, nans, level)


@pytest.mark.parametrize("level", LEVELS)
def test_repeated_strings_use_dictionary_encoding(level: int) -> None:
    generator = np.random.default_rng(level)
    words = [b"", b"a", b"aa", "größer".encode(), b"\0", b"\0\0", b"x" * 300]
    strings = TextColumn.of([words[index] for index in generator.integers(0, len(words), 3_000)])
    assert round_trip(DataType.TEXT, strings, level) is Codec.DICTIONARY
    assert round_trip(DataType.TEXT, strings[100:1_000], level) is Codec.DICTIONARY
    round_trip(DataType.TEXT, TextColumn.full(3_000, b"same"), level)
    round_trip(DataType.TEXT, TextColumn.full(3_000, b""), level)
    different = TextColumn.of([b"%d" % index for index in generator.integers(0, 1 << 60, 3_000)])
    assert round_trip(DataType.TEXT, different, level) is Codec.TEXTS


values_of = st.one_of(
    st.floats(allow_nan=True, width=64),
    st.decimals(min_value=-10_000, max_value=10_000, places=2).map(float),
    st.sampled_from([0.0, -0.0, 1.5, 20.25]),
)


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(st.lists(values_of, min_size=1, max_size=200), st.integers(1, 40), st.sampled_from(LEVELS))
def test_arbitrary_numeric_pages_round_trip(numbers: list[float], times: int, level: int) -> None:
    values = np.array(numbers * times)
    round_trip(DataType.DOUBLE, values, level)
    with np.errstate(all="ignore"):
        round_trip(DataType.FLOAT, values.astype(np.float32), level)
        round_trip(DataType.INT64, np.nan_to_num(values).astype(np.int64), level)


@settings(max_examples=60, deadline=None)
@given(st.lists(st.binary(max_size=12), min_size=1, max_size=60), st.integers(1, 60), st.sampled_from(LEVELS))
def test_arbitrary_text_pages_round_trip(words: list[bytes], times: int, level: int) -> None:
    round_trip(DataType.TEXT, TextColumn.of(words * times), level)


@settings(max_examples=60, deadline=None)
@given(st.lists(st.integers(1, 700), min_size=1, max_size=40), st.sampled_from(LEVELS))
def test_arbitrary_boolean_runs_round_trip(lengths: list[int], level: int) -> None:
    flags = np.repeat(np.arange(len(lengths)) % 2 == 0, lengths)
    round_trip(DataType.BOOLEAN, flags, level)


def test_page_encoder_switches_codec_when_the_data_changes() -> None:
    generator = np.random.default_rng(1)
    walk = np.cumsum(generator.normal(size=4_096))
    pages = [walk.round(2), walk, np.repeat(walk[:64], 64), walk.round(1), np.full(4_096, np.nan), walk.round(2)]
    for level in LEVELS:
        encoder = PageEncoder(DataType.DOUBLE, level)
        codecs = []
        for page in pages:
            codec, data = encoder.encode(page)
            codecs.append(codec)
            decoded = decode_values(DataType.DOUBLE, codec, 1, data, len(page))
            assert not isinstance(decoded, TextColumn)
            assert decoded.tobytes() == page.tobytes()
        assert codecs[:2] == [Codec.DECIMAL, Codec.PCO]


@pytest.mark.parametrize("level", [4, 8])
def test_encoding_hint_from_a_dissimilar_column_does_not_hurt_compression(level: int) -> None:
    """An encoding hint from a dissimilar column enlarges a page by at most 5 %.

    Columns with the same measurement name share hints, but each must still get a suitable encoding.
    """
    generator = np.random.default_rng(1)
    walk = 20 + np.cumsum(generator.normal(size=10_240))
    kinds = [walk, walk.round(2), walk.round(1), generator.normal(size=10_240), np.repeat(walk[:20], 512), walk * 1e-3]
    for first, second in itertools.permutations(kinds, 2):
        hints: EncodingHints = {}
        PageEncoder(DataType.DOUBLE, level, hints, "s").encode(first)
        codec, data = PageEncoder(DataType.DOUBLE, level, hints, "s").encode(second)
        assert len(data) <= 1.05 * len(encode_values(DataType.DOUBLE, second, level)[1])
        decoded = decode_values(DataType.DOUBLE, codec, CODEC_VERSION, data, len(second))
        assert np.asarray(decoded).tobytes() == second.tobytes()


def test_corrupt_page_is_rejected_or_decodes_to_the_expected_cell_count() -> None:
    """A corrupt page is either rejected or decoded to the expected number of cells.

    Checksums catch most corruption, but a page that passes must never be read out of bounds.
    """
    generator = np.random.default_rng(9)
    words = TextColumn.of([[b"on", b"off", b"standby"][index] for index in generator.integers(0, 3, 400)])
    pages: list[tuple[DataType, Any]] = [
        (DataType.DOUBLE, np.append(np.cumsum(generator.normal(size=400)).round(2), np.nan)),
        (DataType.DOUBLE, np.repeat(generator.normal(size=10), 40)),
        (DataType.INT64, np.arange(400)),
        (DataType.INT64, np.arange(400) * 1000 + generator.integers(0, 9, 400)),
        (DataType.BOOLEAN, np.repeat(np.arange(8) % 2 == 0, 100)),
        (DataType.TEXT, words),
        (DataType.TEXT, TextColumn.of([b"%d" % index for index in generator.integers(0, 1 << 60, 600)])),
    ]
    rng = random.Random(4)
    for kind, values in pages:
        codec, data = encode_values(kind, values, 8)
        for _ in range(150):
            corrupt = bytearray(data[: rng.randrange(len(data) + 1)] if rng.random() < 0.4 else data)
            for _ in range(rng.randrange(3)):
                if corrupt:
                    corrupt[rng.randrange(len(corrupt))] ^= 1 << rng.randrange(8)
            try:
                decoded = decode_values(kind, codec, 1, bytes(corrupt), len(values))
            except CorruptData:
                continue
            assert len(decoded) == len(values)
        for count in (len(values) - 1, len(values) + 1):
            if kind is not DataType.BOOLEAN and (codec is not Codec.STRIDE or len(data) > 16):
                with pytest.raises(CorruptData):
                    decode_values(kind, codec, 1, data, count)


def test_strided_and_big_endian_columns_are_stored_correctly() -> None:
    generator = np.random.default_rng(3)
    wide = generator.normal(size=(2_000, 3)).round(2)
    kinds = (DataType.DOUBLE, DataType.FLOAT, DataType.INT64, DataType.INT32)
    columns = [
        Column(kind, source[::2, 1])
        for kind, source in zip(
            kinds,
            (wide.astype(">f8"), wide.astype(">f4"), (wide * 100).astype(">i8"), (wide * 100).astype("<i4")),
            strict=True,
        )
    ]
    times = np.arange(2_000, dtype=">i8")[::2] * 5
    store = Store.open(SimulatedDisk(random.Random(1)), "/s", StoreOptions(compaction_files_min=1))
    store.open_shard(SHARD, (1, 0))
    store.write(SHARD, 1, 1, [Tablet("root.sg.d", shape_of(("a", "b", "c", "d"), kinds), times, columns)])
    for step in ("flush", "compact"):
        job = store.seal()[0] if step == "flush" else store.compaction.pick()
        assert job is not None
        job.run()
        job.finish()
        with store.reader(SHARD) as reader:
            for name, kind, column in zip("abcd", kinds, columns, strict=True):
                batches = list(reader.read("root.sg.d", name, kind, -(1 << 63), (1 << 63) - 1))
                assert np.concatenate([part for part, _ in batches]).tolist() == times.tolist()
                values = np.concatenate([part for _, part in batches])  # type: ignore[arg-type]  # numbers
                assert values.tobytes() == native(column.values).tobytes()  # type: ignore[union-attr]  # numbers
