"""Log payloads are compressed when that saves space, and always round-trip."""

from __future__ import annotations

import random

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.cluster.log.batch import encode_batch, read_header, read_table
from iotdb_cluster.cluster.log.record import AppendRecord, RecordKind, decode_content, decode_terms
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import LOG_COMPRESS_BYTES_MIN, LOG_SAMPLE_BYTES
from iotdb_cluster.raft import Entries


def entries(payloads: list[bytes], first: int = 7) -> Entries:
    count = len(payloads)
    return Entries(first, [3 + index // 2 for index in range(count)], [0] * count, payloads)


def encoded(payloads: list[bytes]) -> bytes:
    """Encode the payloads as an append record in a batch, and return the record's bytes."""
    data, placed = encode_batch(1, 2, 1, [AppendRecord(5, entries(payloads))])
    head = read_header(data, 0)
    assert head is not None
    assert read_table(data, 0, head) == placed
    assert placed[0].kind is RecordKind.APPEND
    return data[placed[0].offset : placed[0].offset + placed[0].length]


def plain_bytes(payloads: list[bytes]) -> int:
    return 12 + 13 * len(payloads) + sum(map(len, payloads))


PAYLOADS = st.one_of(
    st.binary(max_size=200),
    st.builds(lambda seed, size: random.Random(seed).randbytes(size), st.integers(0, 99), st.integers(0, 20_000)),
    st.builds(lambda text, times: text * times, st.binary(min_size=1, max_size=40), st.integers(0, 500)),
)


@settings(max_examples=200, deadline=None)
@given(st.lists(PAYLOADS, min_size=1, max_size=8))
def test_appended_entries_round_trip_through_compression(payloads: list[bytes]) -> None:
    content = encoded(payloads)
    assert len(content) <= plain_bytes(payloads)
    decoded = decode_content(RecordKind.APPEND, 5, content)
    assert isinstance(decoded, AppendRecord)
    expected = entries(payloads)
    assert (decoded.entries.first, decoded.entries.terms, decoded.entries.kinds, decoded.entries.data) == (
        expected.first,
        expected.terms,
        expected.kinds,
        expected.data,
    )
    first, count, starts, changes = decode_terms(content)
    assert (first, count) == (7, len(payloads))
    assert changes == [7 + index for index, kind in enumerate(entries(payloads).kinds) if kind]
    assert starts == [(7 + index, 3 + index // 2) for index in range(0, len(payloads), 2)]


def test_repetitive_payloads_are_compressed_and_random_doubles_are_not() -> None:
    text = [b'{"pump": "on", "valve": "off"}' * 1_000]
    assert len(encoded(text)) < plain_bytes(text) // 10
    rounded = [np.round(np.cumsum(np.random.default_rng(1).normal(size=10_000)), 2).astype(">f4").tobytes()]
    walk = [np.cumsum(np.random.default_rng(1).normal(size=10_000)).astype(">f8").tobytes()]
    assert len(encoded(walk)) == plain_bytes(walk)
    assert len(encoded(rounded)) <= plain_bytes(rounded)


def test_payloads_below_the_minimum_size_are_not_compressed() -> None:
    few = [b"x" * (LOG_COMPRESS_BYTES_MIN - 1)]
    assert len(encoded(few)) == plain_bytes(few)
    assert len(encoded([b"x" * LOG_COMPRESS_BYTES_MIN])) < 100


def test_payload_stays_uncompressed_if_only_its_sample_compresses() -> None:
    noise = random.Random(1)
    payload = [noise.randbytes(50_000) + bytes(LOG_SAMPLE_BYTES) + noise.randbytes(50_000)]
    assert len(encoded(payload)) == plain_bytes(payload)


def test_truncated_compressed_record_raises_corrupt_data() -> None:
    """Decoding a truncated compressed record raises CorruptData. Bit flips are left to the checksum."""
    content = encoded([b"abcdefgh" * 1_000])
    with pytest.raises(CorruptData, match="decompressed"):
        decode_content(RecordKind.APPEND, 5, content[:-3])


def test_an_unknown_codec_is_refused() -> None:
    content = bytearray(encoded([b"x"]))
    content[8] = 9
    with pytest.raises(CorruptData, match="codec 9"):
        decode_content(RecordKind.APPEND, 5, bytes(content))
