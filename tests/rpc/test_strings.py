"""Length-prefixed strings are packed and read in bulk as they are one by one."""

import random

import pytest

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.rpc.clients.results import pack_cells
from iotdb_cluster.rpc.ingest.strings import StringsTruncated, read_strings

CHOICES = {
    "empty": [b""],
    "equal lengths": [b"ab", b"\0\0", b"cd"],
    "short": [b"m1", b"m22", b"m333"],
}
LOOKS_LIKE_A_LENGTH = b"\0\0\0\1x"


@pytest.mark.parametrize("odd_one", [None, b"", LOOKS_LIKE_A_LENGTH, b"a\0\0", b"x" * 256, b"x" * 9_000], ids=range(6))
@pytest.mark.parametrize("count", [1, 70, 600])
@pytest.mark.parametrize("kind", CHOICES)
def test_strings_round_trip(kind: str, count: int, odd_one: bytes | None) -> None:
    strings = random.Random(count).choices(CHOICES[kind], k=count)
    for row in () if odd_one is None else (count // 2,):
        strings[row] = odd_one
    packed = b"".join(len(text).to_bytes(4) + text for text in strings)
    assert pack_cells(Column.of(DataType.TEXT, [b"before", *strings])[1:]) == packed
    buffer = b"\0\0" + packed + LOOKS_LIKE_A_LENGTH * 9
    end = 2 + len(packed)
    for stop in (end, len(buffer)):
        column, offset = read_strings(buffer, 2, stop, count)
        assert (column.tolist(), offset) == (strings, end)
    for source in (buffer, buffer[: end - 1]):
        with pytest.raises(StringsTruncated):
            read_strings(source, 2, end - 1, count)


@pytest.mark.parametrize("buffer", [b"", b"\xff" * 8])
def test_no_strings_take_no_bytes(buffer: bytes) -> None:
    column, offset = read_strings(buffer, 0, len(buffer), 0)
    assert (column.tolist(), offset) == ([], 0)
