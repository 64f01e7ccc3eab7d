"""Selecting rows of a text column gives the same strings with each method of copying."""

from __future__ import annotations

import numpy as np
import pytest

from iotdb_cluster.common.columns import TextColumn


@pytest.mark.parametrize(("count", "length_max"), [(10, 3), (20_000, 9), (3_000, 60), (300, 200)])
def test_selecting_text_column_rows_matches_list_indexing(count: int, length_max: int) -> None:
    rng = np.random.default_rng(count)
    strings = [*(b"%d" % number * length_max for number in range(count)), b"x"]
    strings = [text[:length] for text, length in zip(strings, rng.integers(length_max, size=count + 1), strict=True)]
    column = TextColumn.of(strings)
    for rows in (rng.permutation(count + 1), np.arange(count // 2), np.arange(0), np.array([-1, 0])):
        assert column[rows].tolist() == [strings[row] for row in rows]
