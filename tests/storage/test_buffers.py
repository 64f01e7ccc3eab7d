"""Rows in a memtable's buffer survive a reader that fails."""

import struct

import pytest

from iotdb_cluster.common.blocks import RowBlock, shape_of
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.memory.memtable import Memtable


@pytest.mark.parametrize("failing", ["common.blocks.RowBlock.to_tablet", "storage.memory.runs.SortedRun.of"])
def test_a_sort_that_runs_out_of_memory_loses_no_rows(failing: str, monkeypatch: pytest.MonkeyPatch) -> None:
    memtable, shape = Memtable(), shape_of(("s",), (DataType.TEXT,))

    def write(time: int, text: bytes) -> None:
        packed = struct.pack(">qBI", time, DataType.TEXT, len(text))
        memtable.write((1, time), [RowBlock("root.sg.d", shape, packed, text)], time)

    def exhausted(*_: object) -> None:
        raise MemoryError

    write(1, b"before")
    with monkeypatch.context() as patch:
        patch.setattr(f"iotdb_cluster.{failing}", exhausted)
        with pytest.raises(MemoryError):
            memtable.runs()
    write(2, b"after")
    (source,) = memtable.device_sources("root.sg.d", [("s", DataType.TEXT)], 2, [])
    table = source.load(0)
    (column,) = table.columns
    assert column is not None
    assert (table.times.tolist(), column.values.tolist()) == ([1, 2], [b"before", b"after"])
