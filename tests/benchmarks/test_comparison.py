"""The comparison that benchmarks use notices wrong results."""

import pyarrow as pa

from bench.harness.comparison import difference


def test_comparison_detects_wrong_cells_rows_and_order() -> None:
    expected, reversed_rows = pa.table({"key": ["a", "b"], "mean": [1.0, None]}), [["b", "a"], [None, 1 + 1e-12]]
    assert not difference(reversed_rows, expected, ordered=False)
    assert difference(reversed_rows, expected, ordered=True)
    for keys, means in (("a", [1.0]), ("ac", [1.0, None]), ("ab", [1.000001, None]), ("ab", [1.0, 0.0]), ("", [])):
        assert difference([list(keys), means], expected, ordered=False)
