"""Conditions on strings in storage: they keep every match, and save the pages of other columns."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Devices, Tablet, shape_of
from iotdb_cluster.common.columns import Column, DictionaryText, TextColumn, concat_values, spread
from iotdb_cluster.common.text_patterns import TextPatterns, containing, like_patterns, one_of, starting_with
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import ScanCounters, ValueBounds, scan_devices, scan_shards
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.maintenance import rewrite
from iotdb_cluster.storage.read import rare_values, text_matching
from iotdb_cluster.storage.read.text_matching import may_match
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
            return cells_of(scan([reader], DEVICES, WANTED, 0, END, bounds=bounds, counters=counters)), counters


@pytest.fixture(params=["table groups", "indexed table groups", "row groups"])
def serials(request: pytest.FixtureRequest) -> Iterator[TextHistory]:
    with (
        patch.object(layout, "MULTI_DEVICE_PAGE_ROWS", PAGE_ROWS),
        patch("iotdb_cluster.storage.chunk.writer.STATISTICS_ROWS", PAGE_ROWS),
        patch("iotdb_cluster.storage.maintenance.jobs.PAGE_ROWS", PAGE_ROWS),
        patch.object(rewrite, "SHORT_ROWS", 5 if request.param == "row groups" else END),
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
def test_text_filters_neither_uncover_overwritten_strings_nor_split_rows(serials: TextHistory, flushed: bool) -> None:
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
