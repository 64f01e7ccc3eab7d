"""Packed messages."""

from __future__ import annotations

from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from iotdb_cluster.common.packing import SlicedList, pack, pack_sliced

INTEGER_LISTS = st.recursive(st.integers(), lambda items: st.lists(items, max_size=20) | st.tuples(items, items))
VALUES = st.recursive(
    INTEGER_LISTS | st.none() | st.booleans() | st.floats() | st.text(),
    lambda items: st.lists(items, max_size=20) | st.dictionaries(st.text(), items, max_size=3),
)


@given(st.lists(st.lists(VALUES, min_size=1, max_size=3), max_size=3))
def test_a_sliced_list_has_the_same_bytes_as_a_whole_one(slices: list[list[Any]]) -> None:
    """Replicas of different releases compare digests of these bytes."""
    whole = [item for items in slices for item in items]
    assert pack_sliced({"b": SlicedList(lambda: slices), "a": 1}) == pack({"b": whole, "a": 1})
