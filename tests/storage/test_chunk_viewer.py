"""The chunk file viewer, and the amount of a file that reads access."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from click.testing import CliRunner

from iotdb_cluster.cli.chunk_file import main
from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column, TextColumn
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.world import RealFileSystem
from iotdb_cluster.storage import ShardId, Store, StoreOptions, describe_chunk_file
from tests.simulator.disk import SimulatedDisk
from tests.storage import store_model
from tests.storage.old_files import OldFormat, old_files
from tests.storage.window_statistics import statistics_of

SHARD = ShardId(1, 0)
KINDS = tuple(DataType)
NAMES = tuple(f"s{int(kind)}" for kind in KINDS)


def fill(store: Store, rows: int) -> None:
    generator = np.random.default_rng(1)
    valid = generator.random(rows) < 0.7
    columns = []
    for kind in KINDS:
        if kind is DataType.TEXT:
            columns.append(Column(kind, TextColumn.of([b"%d" % (index % 50) for index in range(rows)])))
        else:
            values = (np.cumsum(generator.normal(size=rows)).round(2) * 3).astype(kind.dtype)
            columns.append(Column(kind, values, valid if kind is DataType.FLOAT else None))
    store.open_shard(SHARD, (1, 0))
    store.write(SHARD, 1, 1, [Tablet("root.sg.d", shape_of(NAMES, KINDS), np.arange(rows) * 1000, columns)])


@pytest.mark.parametrize("page_rows", [10_240, 32_768])
def test_chunk_viewer_reports_the_statistics_of_row_groups(tmp_path: Path, page_rows: int) -> None:
    store = Store.open(RealFileSystem(), str(tmp_path), StoreOptions(compaction_files_min=1))
    fill(store, 70_000)
    with old_files(OldFormat(block_rows=1_024, page_rows=page_rows, group_rows=1 << 20)):
        store_model.flush(store)
    (info,) = store.files_of(SHARD)
    facts = list(describe_chunk_file(RealFileSystem(), info.path, check=True, blocks=True))
    assert facts[0]["crc32c"] == f"{info.crc32c:08x}"
    assert facts[-1]["what"] == "checked"
    (group,) = [fact for fact in facts if fact["what"] == "row group"]
    assert (group["rows"], group["page_rows"]) == (70_000, page_rows)
    chunks = {fact["measurement"]: fact for fact in facts if fact["what"] == "chunk"}
    assert set(chunks) == set(NAMES)
    with store.reader(SHARD) as reader:
        for kind in KINDS:
            chunk = chunks[f"s{int(kind)}"]
            batches = list(reader.read("root.sg.d", chunk["measurement"], kind, 0, 1 << 60))
            assert chunk["cells"] == sum(len(times) for times, _ in batches)
            if kind.is_numeric:
                values = np.concatenate([part for _, part in batches])  # type: ignore[arg-type]  # numbers
                assert (chunk["min"], chunk["max"]) == (values.min(), values.max())
                assert chunk["sum"] == pytest.approx(values.sum(dtype=np.float64), rel=1e-6)
    blocks = [fact for fact in facts if fact["what"] == "block" and fact["of"] == "s4"]
    assert [block["count"] for block in blocks] == [1024] * 68 + [368]


def test_chunk_file_command_exit_codes_distinguish_valid_corrupt_and_missing_files(tmp_path: Path) -> None:
    store = Store.open(RealFileSystem(), str(tmp_path))
    fill(store, 2_000)
    store_model.flush(store)
    (info,) = store.files_of(SHARD)
    shown = CliRunner().invoke(main, [info.path, "--check"])
    assert shown.exit_code == 0
    assert shown.output.splitlines()[-1].startswith("checked")
    lines = CliRunner().invoke(main, [info.path, "--json"]).output.splitlines()
    assert {json.loads(line)["what"] for line in lines} == {"file", "table group", "chunk", "page"}
    data = bytearray(Path(info.path).read_bytes())
    data[100] ^= 1
    Path(info.path).write_bytes(data)
    assert CliRunner().invoke(main, [info.path]).exit_code == 0
    corrupt = CliRunner().invoke(main, [info.path, "--check"])
    assert corrupt.exit_code == 4
    assert "checksum" in corrupt.output
    assert CliRunner().invoke(main, [str(tmp_path / "nothing")]).exit_code == 1


def test_chunk_file_check_detects_flipped_bits() -> None:
    disk = SimulatedDisk(random.Random(1))
    store = Store.open(disk, "/s")
    fill(store, 300)
    store_model.flush(store)
    (info,) = store.files_of(SHARD)
    rng = random.Random(2)
    for _ in range(150):
        offset, bit = rng.randrange(info.bytes), rng.randrange(8)
        disk.flip(info.path, offset, bit)
        with pytest.raises(CorruptData):
            list(describe_chunk_file(disk, info.path, check=True))
        disk.flip(info.path, offset, bit)
    list(describe_chunk_file(disk, info.path, check=True))


def test_reads_touch_only_the_pages_they_need(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SimulatedDisk(random.Random(1))
    store = Store.open(disk, "/s", StoreOptions(compaction_files_min=1))
    generator = np.random.default_rng(1)
    rows = 500_000
    names = tuple(f"s{index}" for index in range(4))
    kinds = tuple([DataType.DOUBLE] * 4)
    columns = [Column(DataType.DOUBLE, np.cumsum(generator.normal(size=rows))) for _ in names]
    store.open_shard(SHARD, (1, 0))
    store.write(SHARD, 1, 1, [Tablet("root.sg.d", shape_of(names, kinds), np.arange(rows) * 1000, columns)])
    store_model.flush(store)
    store_model.compact(store)
    (info,) = store.files_of(SHARD)
    read: list[int] = []
    plain = disk.read_data

    def counted(inode: Any, path: str, offset: int, length: int) -> bytes:
        data = plain(inode, path, offset, length)
        read.append(len(data))
        return data

    monkeypatch.setattr(disk, "read_data", counted)
    series = ("root.sg.d", "s1", DataType.DOUBLE)
    store.close()
    reopened = Store.open(disk, "/s")
    assert sum(read) < 4_096  # only the manifest is read
    with reopened.reader(SHARD) as reader:
        read.clear()
        whole = np.array([-(1 << 63)]), np.array([(1 << 63) - 1])
        assert statistics_of([reader], [series], *whole).count[0] == rows
        assert sum(read) < info.bytes // 100  # index, head and one description
        read.clear()
        next(iter(reader.read(*series, 100_000_000, 100_999_000)))
        assert len(read) == 2  # a page of times, one of values
        assert sum(read) < info.bytes // 40
        read.clear()
        statistics_of([reader], [series], *whole)
        assert not read
        edge = np.array([1_500_000]), np.array([400_000_000])
        assert statistics_of([reader], [series], *edge).count[0] == 398_501
        assert len(read) == 4  # two edge blocks, each in a page of times and one of values
