"""Continued lines in property files."""

from __future__ import annotations

import pytest

from iotdb_cluster.cluster.config.property_files import parse_properties


@pytest.mark.parametrize("count", range(6))
def test_only_an_odd_number_of_backslashes_continues_a_line(count: int) -> None:
    value = "x" + "\\" * (count // 2)
    expected = [(1, "a", value + "b=y")] if count % 2 else [(1, "a", value), (2, "b", "y")]
    assert parse_properties("a=x" + "\\" * count + "\n  b=y") == expected
