"""Conditions on strings in storage: they keep every match, and save the pages of other columns."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import closing, nullcontext
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from crc32c import crc32c

from iotdb_cluster.common.blocks import Devices, Tablet, shape_of
from iotdb_cluster.common.columns import Column, DictionaryText, TextColumn, concat_values, spread
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.text_patterns import TextPatterns, containing, either, like_patterns, one_of, starting_with
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import (
    ScanCounters,
    ShardRead,
    Store,
    ValueBounds,
    describe_chunk_file,
    scan_devices,
    scan_shards,
)
from iotdb_cluster.storage.chunk import index, layout, page_filters
from iotdb_cluster.storage.codecs.compression import encode_bytes
from iotdb_cluster.storage.codecs.ids import CODEC_VERSION, Codec, pack_nested, take_nested
from iotdb_cluster.storage.codecs.string_hashes import string_hashes
from iotdb_cluster.storage.codecs.strings import decode_string_pages, decode_strings, encode_strings, take_dictionary
from iotdb_cluster.storage.disk.verification import verify_chunk_file
from iotdb_cluster.storage.read import rare_values, text_matching, value_bounds
from iotdb_cluster.storage.read.text_matching import may_match
from tests.storage.old_files import OldFormat, old_files
from tests.storage.scan_checks import Cells, ScanCheck, cells_of
from tests.storage.test_skipping import DEVICES, END, SHARD, History
from tests.support.text_conditions import random_text_condition

WANTED = [("s", DataType.TEXT), ("a", DataType.DOUBLE)]
PAGE_ROWS, PAGES = 256, 24  # four for each device
LETTERS = "aabAB%_\\\0 \nkKsäÄß€\u212a\u0130\u017f"


@pytest.mark.parametrize("seed", range(20))
def test_patterns_admit_every_string_that_satisfies_their_condition(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(text_matching, "STEP_BYTES", 50 if seed % 2 else 1 << 19)
    rng = random.Random(seed)
    strings = ["".join(rng.choices(LETTERS, k=rng.choice((0, 1, 2, 3, 9, 40, 150)))) for _ in range(30)]
    column = TextColumn.of([text.encode() for text in ("before", *strings, "after")])[1:-1]
    codes = np.array(rng.choices(range(len(strings)), k=50))
    for _ in range(40):
        patterns, holds = random_text_condition(rng, strings)
        matches = may_match(column, patterns)
        assert not [text for text, kept in zip(strings, matches, strict=True) if holds(text) and not kept], patterns
        assert may_match(DictionaryText(column, codes), patterns).tolist() == matches[codes].tolist()


@pytest.mark.parametrize(
    ("patterns", "expected"),
    [
        (one_of([""]), [""]),
        (one_of(["ab"]), ["ab"]),
        (one_of(["ab", "b", *"12345"]), ["ab", "b"]),
        (one_of([]), []),
        (starting_with("ab"), ["ab", "ab\0", "ab%c"]),
        (containing("bb"), []),
        (like_patterns("%!%_", "!"), ["ab%c"]),
        (like_patterns("%K", "", True), ["k", "\u212a"]),
    ],
)
def test_patterns_exclude_other_strings(patterns: TextPatterns, expected: list[str]) -> None:
    strings = ["", "ab", "b", "ab\0", "ab%c", "k", "\u212a"]
    matches = may_match(TextColumn.of([text.encode() for text in strings]), patterns)
    assert [text for text, kept in zip(strings, matches, strict=True) if kept] == expected


def test_a_long_column_is_tested_unless_most_of_it_matches() -> None:
    column = TextColumn.of([b"step %d" % (number % 1_009) for number in range(20_180)])
    assert np.count_nonzero(may_match(column, containing("p 1008"))) == 20
    assert may_match(column, either(*(containing(f"p {digit}") for digit in "12345678"))).all()


def test_dictionary_text_keeps_its_codes_and_equals_the_expanded_strings() -> None:
    words = [b"", b"info", "später".encode()]
    codes = np.array(random.Random(1).choices(range(3), k=300), np.int32)
    coded, cells = DictionaryText(TextColumn.of(words), codes), [words[code] for code in codes]
    results = [
        (coded[5:200], cells[5:200]),
        (coded[::-1], cells[::-1]),
        (coded[codes > 0], list(filter(None, cells))),
        (concat_values([coded, TextColumn.of([b"x"]), coded[100:]]), [*cells, b"x", *cells[100:]]),
        (spread(coded, np.arange(0, 600, 2), 600), [cell for value in cells for cell in (value, b"")]),
    ]
    for column, expected in results:
        assert isinstance(column, DictionaryText)
        assert (column.nbytes, column[-1]) == (TextColumn.of(expected).nbytes, expected[-1])
        assert column.equal_to(b"info").tolist() == [cell == b"info" for cell in expected]
        assert column.tolist() == expected
    assert type(coded[:2]) is TextColumn


def status_page(distinct: int, *, byte_codes: bool) -> tuple[list[bytes], bytes]:
    cells = [b"status %d" % (row // 9 % distinct if row < 9 * distinct else 0) for row in range(8_192)]
    codec, data = encode_strings(TextColumn.of(cells), 3, byte_codes=byte_codes)
    assert codec == Codec.DICTIONARY
    return cells, data


@pytest.mark.parametrize("byte_codes", [False, True])
@pytest.mark.parametrize("distinct", [1, 3, 255, 256, 257])
def test_codes_keep_their_strings_when_nulls_and_other_pages_widen_them(distinct: int, byte_codes: bool) -> None:
    cells, data = status_page(distinct, byte_codes=byte_codes)
    has_bytes = take_nested(data, take_dictionary(data)[1])[0] in (Codec.LZ4, Codec.ZSTD)
    assert has_bytes == (byte_codes and distinct <= 256)
    page = decode_strings(Codec.DICTIONARY, CODEC_VERSION, data, len(cells))
    with_null = spread(page, np.arange(1, len(cells) + 1), len(cells) + 1)
    joined = concat_values([page, TextColumn.of([b"x"]), with_null, page])
    assert joined.tolist() == [*cells, b"x", b"", *cells, *cells]


@pytest.mark.parametrize("codes", [bytes(8_191), bytes(8_193), bytes(8_191) + b"\3"], ids=["few", "many", "large"])
def test_byte_codes_that_do_not_fit_their_page_are_corrupt(codes: bytes) -> None:
    cells, data = status_page(3, byte_codes=True)
    changed = data[: take_dictionary(data)[1]] + pack_nested(encode_bytes(codes, 3))
    with pytest.raises(CorruptData):
        decode_strings(Codec.DICTIONARY, CODEC_VERSION, changed, len(cells))
    with pytest.raises(CorruptData):
        decode_string_pages([(Codec.DICTIONARY, CODEC_VERSION, page, len(cells)) for page in (data, changed, data)])


@pytest.mark.parametrize("seed", range(12))
def test_pages_keep_their_strings_when_joined_and_encoded_again(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("iotdb_cluster.common.columns.MERGED_REPEATS_MIN", (0, 64, END)[seed % 3])
    rng = random.Random(seed)
    words = [b"", b"\0", b"x" * (seed % 2 * 200), *(b"%d" % number for number in range(300))]
    contents = [
        rng.choices(words[: rng.choice((2, 5, 5, 256, 300))], k=rng.choice((9, 2_000, 2_000))) for _ in range(6)
    ]
    pages = []
    for cells in contents:
        codec, data = encode_strings(TextColumn.of(cells), rng.choice((4, 4, 8)), byte_codes=rng.random() < 0.7)
        pages.append((codec, CODEC_VERSION, data, len(cells)))
    joined = concat_values([TextColumn.empty(), decode_string_pages(pages), TextColumn.empty()])
    expected = [cell for cells in contents for cell in cells]
    assert isinstance(joined, TextColumn)
    codec, data = encode_strings(joined[5:2_500], 4, byte_codes=True)
    assert decode_strings(codec, CODEC_VERSION, data, len(expected[5:2_500])).tolist() == expected[5:2_500]
    assert joined.tolist() == expected


def test_adjacent_pages_parse_their_common_dictionary_once() -> None:
    cells, data = status_page(200, byte_codes=True)
    _, other = status_page(201, byte_codes=True)
    pages = [(Codec.DICTIONARY, CODEC_VERSION, page, len(cells)) for page in (data, data, data, other, other)]
    with patch("iotdb_cluster.storage.codecs.strings.take_dictionary", wraps=take_dictionary) as parsed:
        joined = decode_string_pages(pages)
    assert isinstance(joined, DictionaryText)
    assert (parsed.call_count, len(joined.dictionary), joined.codes.itemsize) == (2, 201, 1)


def test_hundreds_of_strings_get_a_dictionary_unless_their_hashes_collide() -> None:
    cells = random.Random(1).choices([b"alarm %d" % number for number in range(600)], k=8_192)
    assert encode_strings(TextColumn.of(cells), 4)[0] == Codec.DICTIONARY
    with patch("iotdb_cluster.storage.codecs.strings.HASH_FACTOR", np.uint64(0)):
        codec, data = encode_strings(TextColumn.of(cells), 4)
    assert decode_strings(codec, CODEC_VERSION, data, len(cells)).tolist() == cells


class TextHistory(History):
    """A store whose rows have a serial number."""

    def write_text(self, rows: list[tuple[int, int, str | None, float | None]]) -> None:
        devices, times, *cells = zip(*rows, strict=True)
        columns = [Column.of(kind, values) for (_, kind), values in zip(WANTED, cells, strict=True)]
        shape = shape_of(*zip(*WANTED, strict=True))
        tablet = Tablet(Devices([DEVICES[n] for n in devices]), shape, np.array(times), columns)
        self.index += 1
        self.store.write(SHARD, 1, self.index, [tablet])
        self.model.write([tablet])

    def write_serials(self) -> None:
        rng = random.Random(1)
        self.write_text([(n, t, f"SN-{n}-{t}", rng.random()) for t in range(4 * PAGE_ROWS) for n in range(6)])

    def search(self, patterns: TextPatterns, scan: Any = scan_shards) -> tuple[Cells, ScanCounters]:
        counters, bounds = ScanCounters(), [ValueBounds(0, patterns=patterns)]
        with self.store.reader(SHARD) as reader:
            return cells_of(
                scan(ShardRead([reader], DEVICES, WANTED, 0, END, bounds=bounds, counters=counters))
            ), counters


@pytest.fixture(params=["table groups", "indexed table groups", "row groups"])
def serials(request: pytest.FixtureRequest) -> Iterator[TextHistory]:
    with (
        patch.object(layout, "MULTI_DEVICE_PAGE_ROWS", PAGE_ROWS),
        patch("iotdb_cluster.storage.maintenance.jobs.PAGE_ROWS", PAGE_ROWS),
        old_files(OldFormat(block_rows=PAGE_ROWS, page_rows=PAGE_ROWS, group_rows=END))
        if request.param == "row groups"
        else nullcontext(),
        patch.object(rare_values, "GROUP_ROWS_MIN", 1 if request.param == "indexed table groups" else END),
    ):
        history = TextHistory()
        history.write_serials()
        yield history


@pytest.mark.parametrize("scan", [scan_devices, scan_shards])
def test_a_search_reads_other_columns_only_in_pages_with_a_match(serials: TextHistory, scan: Any) -> None:
    assert list(serials.search(containing("2-777"), scan)[0]) == [(2, 777)]
    serials.flush()
    rows, counters = serials.search(containing("2-777"), scan)
    assert (list(rows), counters.pages_read) == ([(2, 777)], PAGES + 1)


@pytest.mark.parametrize("flushed", [False, True])
def test_text_conditions_neither_uncover_overwritten_strings_nor_split_rows(
    serials: TextHistory, flushed: bool
) -> None:
    serials.flush()
    serials.write_text([(2, 700, "other", None), (4, 5, "SN-2-700", None), (3, 9, None, 7.0)])
    serials.delete(r"root\.sg\.d1\.s", 0, 10)
    if flushed:
        serials.flush()
    rows, _ = serials.search(one_of(["SN-2-700", "SN-3-9", "SN-1-3"]))
    numbers = serials.model.points[DEVICES[4], *WANTED[1]]
    matches = {key: row for key, row in rows.items() if row[0] in (b"SN-2-700", b"SN-3-9", b"SN-1-3")}
    assert matches == {(4, 5): [b"SN-2-700", numbers[5]], (3, 9): [b"SN-3-9", 7.0]}
    with serials.store.reader(SHARD) as reader:
        for seed in range(3):
            ScanCheck([reader], DEVICES, WANTED, 0, END, random.Random(seed)).run(serials.model.points)


def test_an_index_of_rare_strings_serves_only_its_own_patterns(serials: TextHistory) -> None:
    serials.flush()
    for time in (*range(500, 510), 500):
        assert list(serials.search(one_of([f"SN-1-{time}"]))[0]) == [(1, time)]


def test_new_files_have_byte_codes() -> None:
    history = TextHistory()
    history.write_text([(n, t, f"status {n}", 1.0) for t in range(500) for n in range(3)])
    with patch("iotdb_cluster.storage.codecs.pages.encode_strings", wraps=encode_strings) as encoded:
        history.flush()
    assert {call.kwargs["byte_codes"] for call in encoded.call_args_list} == {True}
    assert len(history.search(one_of(["status 1"]))[0]) == 500


def test_a_lookup_decodes_few_pages_and_finds_every_string(serials: TextHistory) -> None:
    serials.flush()
    pages_read = 0
    for number, time in enumerate(range(0, 4 * PAGE_ROWS, 51)):
        rows, counters = serials.search(one_of([f"SN-{number % 6}-{time}"]))
        assert list(rows) == [(number % 6, time)]
        pages_read += counters.pages_read - 2
    assert pages_read < 21 * PAGES / 10
    assert len(serials.search(one_of(f"SN-3-{time}" for time in range(0, 1_000, 100)))[0]) == 10


def test_a_lookup_of_a_frequent_string_reads_few_filters(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layout, "MULTI_DEVICE_PAGE_ROWS", PAGE_ROWS)
    monkeypatch.setattr("iotdb_cluster.storage.maintenance.jobs.PAGE_ROWS", PAGE_ROWS)
    monkeypatch.setattr(value_bounds, "FREQUENT_PAGES", 4)
    history = TextHistory()
    history.write_text([(n, t, "off" if n == 4 else "on", t**0.5) for n in range(6) for t in range(4 * PAGE_ROWS)])
    history.flush()
    with patch.object(value_bounds, "filter_admits", wraps=page_filters.filter_admits) as tested:
        rows, _ = history.search(one_of(["on"]))
    assert (len(rows), tested.call_count) == (20 * PAGE_ROWS, PAGES - 9)


def test_filters_take_a_bounded_share_and_prefer_identifiers() -> None:
    rng, records, written = random.Random(1), [[], []], []
    pages = page_filters.TextPages(lambda data: written.append(data) or 0, with_filters=True)
    for length, own in zip((40, 8), records, strict=True):
        pages.add(TextColumn.of([rng.randbytes(length) for _ in range(1_000)]), (Codec.PLAIN, bytes(3_000)), own)
    assert pages.write(4_000) == 6_000
    assert [own[0][6] > 0 for own in records] == [False, True]
    assert sum(map(len, written)) <= 6_000 + 1_000


def test_filters_follow_the_specification(serials: TextHistory) -> None:
    def mixed(number: int) -> int:
        for _ in range(2):
            number = number * 0x9E3779B97F4A7C15 % 2**64
            number ^= number >> 32
        return number

    def hashed(text: bytes) -> int:
        words = {at: int.from_bytes(text[at : at + 8], "little") for at in range(0, 128, 8)}
        return mixed(len(text) + sum(mixed(word * (at + 1)) for at, word in words.items()))

    strings = [random.Random(length).randbytes(length) for length in (0, 1, 7, 8, 9, 127, 128, 129, 300)]
    assert string_hashes(TextColumn.of(strings)).tolist() == list(map(hashed, strings))
    serials.flush()
    page = next(fact for fact in serials.facts() if "filter_bytes" in fact)
    with closing(serials.disk.open(serials.store.files_of(SHARD)[0].path)) as file:
        data = file.read(page["offset"] + page["bytes"], page["filter_bytes"])
    hashes, size = [hashed(b"SN-0-%d" % time) for time in range(PAGE_ROWS)], 8 * (len(data) - 4)
    bits = {(value + probe * (value >> 32)) % 2**32 * size >> 32 for value in hashes for probe in range(4)}
    assert int.from_bytes(data[:-4], "little") == sum(1 << bit for bit in bits)
    assert int.from_bytes(data[-4:], "little") == crc32c(data[:-4])


def test_flipped_bits_in_a_filter_are_detected(serials: TextHistory) -> None:
    serials.flush()
    (info,) = serials.store.files_of(SHARD)
    page = next(fact for fact in serials.facts() if "filter_bytes" in fact)
    for distance in (0, page["filter_bytes"] // 2, page["filter_bytes"] - 1):
        offset = page["offset"] + page["bytes"] + distance
        serials.store.close()
        serials.disk.flip(info.path, offset, distance % 8)
        serials.store = Store.open(serials.disk, "/s")
        with pytest.raises(CorruptData, match="filter"):
            list(describe_chunk_file(serials.disk, info.path, check=True))
        with pytest.raises(CorruptData):
            list(verify_chunk_file(serials.disk, info))
        with patch.object(index, "VERIFIED_FILE_BYTES_MAX", 0), pytest.raises(CorruptData, match="filter"):
            serials.search(one_of(["SN-0-1"]))
        assert SHARD in serials.store.corrupt
        serials.disk.flip(info.path, offset, distance % 8)


def test_the_file_tool_finds_a_filter_that_lacks_a_string(serials: TextHistory) -> None:
    with patch.object(page_filters, "string_hashes", lambda strings: string_hashes(strings[40:])):
        serials.flush()
    with pytest.raises(CorruptData, match="filter of page 0"):
        serials.facts()
