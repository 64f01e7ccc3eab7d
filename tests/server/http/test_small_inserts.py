"""Small REST inserts that are packed row by row equal those that are converted column by column."""

from typing import Any

import pytest

from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.server.http.rest.inserts import pack_small, tablet_of

VALUES = [0, -7, 2**24 + 1, 2**31, 2**53 + 1, 2**63, 10**400, 0.1, 1e39, True, None, "", "é", "1.5", [1]]


def contents(tablet: Tablet) -> tuple[Any, ...]:
    return tablet.device, tablet.shape, tablet.times.tolist(), [column.values.tolist() for column in tablet.columns]


@pytest.mark.parametrize("kind", ClientType)
def test_small_insert_fast_path_matches_column_conversion(kind: ClientType) -> None:
    columns, packed_count = (("v", "note"), (kind.name, "text"), [2, 1]), 0
    for value in VALUES:
        if (packed := pack_small(["d"], *columns, [[value, value], ["a", "bc"]])) is not None:
            assert contents(packed.to_tablet()) == contents(tablet_of("d", *columns, [[value] * 2, ["a", "bc"]]))
            packed_count += 1
    assert packed_count or kind is ClientType.BLOB


@pytest.mark.parametrize(
    ("kind", "times", "rows"),
    [("INT32", [1, 2], [[1]]), ("INT32", [1], [[1, 2]]), ("INT32", [2**63], [[1]]), ("X", [1], [[1]])],
)
def test_small_insert_fast_path_declines_invalid_input(kind: str, times: list[int], rows: list[list[int]]) -> None:
    assert pack_small(["d"], ("v",), (kind,), times, zip(*rows, strict=True)) is None
