"""Long strings: indexing, comparison, and splitting into batches of bounded size."""

from __future__ import annotations

from typing import Any

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as some

from iotdb_cluster.common.columns import LONG_STRING_BYTES, Column, RowBatch, TextColumn
from iotdb_cluster.common.limits import SCAN_BATCH_BYTES
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.shard_reads.cursors import split_batches

lists = some.lists(
    some.one_of(some.binary(max_size=5), some.binary(min_size=LONG_STRING_BYTES + 1, max_size=3 * LONG_STRING_BYTES)),
    max_size=12,
)


@settings(deadline=None)
@given(lists, some.data())
def test_text_column_indexing_and_equality_match_a_list(strings: list[bytes], draw: Any) -> None:
    column = TextColumn.of([b"before", *strings, b"behind"])[1:-1]
    indexes = draw.draw(some.lists(some.sampled_from(range(len(strings))), max_size=20)) if strings else []
    kept = draw.draw(some.lists(some.booleans(), min_size=len(strings), max_size=len(strings)))
    assert column[np.array(indexes, np.int64)].tolist() == [strings[index] for index in indexes]
    assert column[np.array(kept, np.bool_)].tolist() == [cell for cell, keep in zip(strings, kept, strict=True) if keep]
    assert column[::-1].tolist() == strings[::-1]
    for text in [*strings[:3], b"", b"a" * (LONG_STRING_BYTES + 1)]:
        assert column.equal_to(text).tolist() == [cell == text for cell in strings]


@settings(deadline=None, max_examples=40)
@given(
    some.lists(some.sampled_from([0, 1, 500_000, 3_000_000, 5_000_000]), min_size=1, max_size=12), some.integers(1, 5)
)
def test_split_batches_limits_bytes_per_batch_and_keeps_all_rows(sizes: list[int], batch_rows: int) -> None:
    strings = [bytes([65 + index]) * size for index, size in enumerate(sizes)]
    rows = RowBatch(np.arange(len(strings)), [Column(DataType.TEXT, TextColumn.of(strings))])
    parts = list(split_batches(rows, batch_rows))
    assert all(0 < len(part) <= batch_rows for part in parts)
    assert [time for part in parts for time in part.times.tolist()] == list(range(len(strings)))
    assert [text for part in parts for text in part.columns[0].tolist()] == strings
    longest = max(sizes)
    assert all(part.nbytes <= SCAN_BATCH_BYTES + longest + 1_000 for part in parts)
