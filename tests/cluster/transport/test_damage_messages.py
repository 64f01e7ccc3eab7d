"""The messages of comparisons, salvages and copies keep the encodings with which they were released."""

import pytest

from iotdb_cluster.cluster.transport import (
    COPY_ROOM,
    COUNT_CURRENT_POINTS,
    STALLED_COPIES,
    CountPoints,
    PointCounts,
    ShardRemains,
    encode_body,
)
from iotdb_cluster.cluster.transport.messages import ConfirmedIndex
from iotdb_cluster.common.packing import unpack


def test_encoding_of_counts() -> None:
    assert COUNT_CURRENT_POINTS.name == "count current points"
    request = CountPoints(3, ConfirmedIndex(1, 40), [(7, 9)])
    assert unpack(encode_body(request))[0] == {"group": 3, "position": [1, 40], "shards": [[7, 9]]}
    assert unpack(encode_body(PointCounts(41, [5, None])))[0] == {"index": 41, "counts": [5, None]}


@pytest.mark.parametrize("added", [{}, {"is_outvoted": True}])
def test_encoding_of_remains(added: dict[str, bool]) -> None:
    remains = ShardRemains(0, (1, 2), (1, 3), (1, 4), (1, 5), [], [], [], keeps_outdated=False, **added)
    positions = {"opened": [1, 2], "listed": [1, 3], "required": [1, 4], "flushed": [1, 5]}
    content = {"files": [], "holes": [], "tombstones": [], "keeps_outdated": False}
    assert unpack(encode_body(remains))[0] == {"generation": 0, **positions, **content, **added}


def test_names_of_copy_reports() -> None:
    assert (COPY_ROOM.name, STALLED_COPIES.name) == ("copy room", "stalled copies")
