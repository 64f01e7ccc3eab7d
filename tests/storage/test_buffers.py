"""Rows in a memtable's buffer are sorted in bounded memory, and survive a reader that fails."""

import struct
import tracemalloc
from unittest.mock import DEFAULT, patch

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Devices, RowBlock, Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.memory import buffers
from iotdb_cluster.storage.memory.memtable import Memtable
from iotdb_cluster.storage.memory.runs import SortedRun


@pytest.mark.parametrize("failing", ["common.blocks.RowBlock.to_tablet", "storage.memory.runs.SortedRun.of"])
def test_a_sort_that_runs_out_of_memory_loses_no_rows(failing: str, monkeypatch: pytest.MonkeyPatch) -> None:
    memtable, shape = Memtable(), shape_of(("s",), (DataType.TEXT,))

    def write(time: int, text: bytes) -> None:
        packed = struct.pack(">qBI", time, DataType.TEXT, len(text))
        memtable.write((1, time), [RowBlock("root.sg.d", shape, packed, text)], time)

    def exhausted(*_: object) -> None:
        raise MemoryError

    write(1, b"before")
    with monkeypatch.context() as changes:
        changes.setattr(f"iotdb_cluster.{failing}", exhausted)
        with pytest.raises(MemoryError):
            memtable.runs()
    write(2, b"after")
    (source,) = memtable.device_sources("root.sg.d", [("s", DataType.TEXT)], 2, [])
    table = source.load(0)
    (column,) = table.columns
    assert column is not None
    assert (table.times.tolist(), column.values.tolist()) == ([1, 2], [b"before", b"after"])


def large_memtable(monkeypatch: pytest.MonkeyPatch) -> tuple[Memtable, dict[int, int]]:
    """Return a memtable that takes several sorts, whose tablets and packed rows overwrite each other, and device d."""
    memtable = Memtable()
    shape = shape_of(("n",), (DataType.INT64,))
    devices = Devices(["d", "e"], np.repeat([0, 1], [10, 2_000]).astype(np.int32))
    points = {}
    for number in range(40):
        tablet = Tablet(devices, shape, np.arange(2_010) + 3 * number, [Column(DataType.INT64, np.full(2_010, number))])
        row = RowBlock("d", shape, struct.pack(">qBq", 3 * number + number % 6, DataType.INT64, -number), b"")
        memtable.write((1, number + 1), [tablet, row], 2 * number + 1)
        points |= dict.fromkeys(tablet.times[:10].tolist(), number) | {3 * number + number % 6: -number}
    monkeypatch.setattr(buffers, "SORTED_BYTES_MAX", memtable.bytes // 19)
    return memtable, points


def test_a_large_buffer_is_not_held_twice_while_it_is_sorted(monkeypatch: pytest.MonkeyPatch) -> None:
    tracemalloc.start()
    try:
        memtable, _ = large_memtable(monkeypatch)
        memtable.runs()
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 1.4 * memtable.bytes


@pytest.mark.parametrize("finished", [0, 1, 7])
def test_a_sort_in_several_runs_continues_where_it_failed(finished: int, monkeypatch: pytest.MonkeyPatch) -> None:
    memtable, points = large_memtable(monkeypatch)
    outcomes = [*[DEFAULT] * finished, MemoryError]
    with patch.object(SortedRun, "of", wraps=SortedRun.of, side_effect=outcomes), pytest.raises(MemoryError):
        memtable.runs()
    assert sum(map(len, memtable.runs())) == 40 * 2_011
    (source,) = memtable.device_sources("d", [("n", DataType.INT64)], 80, [])
    rows = source.load(0)
    assert rows.columns[0] is not None
    assert list(zip(rows.times.tolist(), rows.columns[0].tolist(), strict=True)) == sorted(points.items())
