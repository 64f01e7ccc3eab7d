"""The comparison of random queries with and without rules runs, and notices differences."""

import pytest

from tests.table_sql.agree_rules import difference, main


@pytest.mark.slow
def test_random_queries_agree_under_small_limits():
    assert main(["--queries", "50", "--first-round", "1"]) == 0


@pytest.mark.slow
def test_random_queries_agree_on_sparse_columns():
    assert main(["--queries", "50", "--first-round", "7"]) == 0


def test_other_rows_types_and_errors_are_differences():
    expected = ["x:DOUBLE"], [[1.0], [None]]
    assert not difference((["x:DOUBLE"], [(None,), (1.0,)]), expected)
    for actual in ((["x:DOUBLE"], [(1.0,), (0.0,)]), (["x:FLOAT"], expected[1]), (["x:DOUBLE"], []), "failed"):
        assert difference(actual, expected)
