"""The device directory of chunk files against plain dictionaries, what its lookups read, and its corruption."""

import os
import random
from collections import Counter
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Devices, Tablet, shape_of
from iotdb_cluster.common.cache import cache_statistics, clear_caches
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.world import RealFileSystem
from iotdb_cluster.storage.chunk import directory, directory_blocks, file_names, index, layout
from iotdb_cluster.storage.chunk.caches import FileCache
from iotdb_cluster.storage.chunk.inspection import describe_chunk_file
from iotdb_cluster.storage.chunk.pages import PageReader
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.chunk.writer import ChunkWriter
from iotdb_cluster.storage.read.selection import ScanSelection
from iotdb_cluster.storage.read.sources import file_uses, scan_sources
from iotdb_cluster.storage.rows.row_set import RowSet
from iotdb_cluster.storage.store import Store
from iotdb_cluster.storage.types import NO_POSITION, ExpectedShard, FileInfo, ShardId
from tests.simulator.disk import SimulatedDisk
from tests.storage import store_model
from tests.storage.old_files import WITHOUT_ROW_GROUPS, OldWriter

SHARD = ShardId(1, 0)
FLEET = [f"root.grid.t.s{number // 1_000:02}.m{number:06}" for number in range(100_000)]


@pytest.fixture
def write(tmp_path):
    """Return a function that writes groups, given as row counts by device, to a new file and opens it."""
    cache = FileCache(1 << 26)
    opened = []

    def write_groups(*groups, version=layout.SUMMARIES_VERSION, names=None):
        path = str(tmp_path / f"{len(opened)}.chunk")
        names = names or sorted({name: None for group in groups for name in group})
        numbers = {name: number for number, name in enumerate(names)}
        new_writer = ChunkWriter if version == ChunkWriter.version else partial(OldWriter, WITHOUT_ROW_GROUPS)
        writer = new_writer(RealFileSystem(), path, 0, 8_192)
        for number, group in enumerate(groups):
            counts = np.array(list(group.values()))
            times = np.arange(counts.sum())
            rows = np.array([numbers[name] for name in group]), counts, RowSet(times, [Column(DataType.INT64, times)])
            list(
                writer.write_multi_device_groups(names, [(f"v{number}", DataType.INT64)], [rows], with_summaries=False)
            )
        info = FileInfo(path, path, *writer.finish(), NO_POSITION, NO_POSITION, NO_POSITION, *writer.times)
        opened.append(ChunkFile(RealFileSystem(), info, cache))
        return opened[-1]

    yield write_groups
    for file in opened:
        file.close()


@pytest.fixture
def work(monkeypatch):
    """Count the reads of directories, their bytes, and the names that become strings."""
    counts = Counter()
    read, from_lines = PageReader.read, file_names.from_lines

    def counted_read(self, offset, length, crc, description):
        if description == "the device directory":
            counts.update(reads=1, bytes=length)
        return read(self, offset, length, crc, description)

    def counted_strings(text):
        counts.update(strings=text.count(b"\n"))
        return from_lines(text)

    monkeypatch.setattr(PageReader, "read", counted_read)
    monkeypatch.setattr(file_names, "from_lines", counted_strings)
    return counts


def use_small_blocks(monkeypatch, rng):
    monkeypatch.setattr(file_names, "NAMES_PER_BLOCK", rng.choice((1, 7, 64)))
    monkeypatch.setattr(file_names, "SEARCHES_PER_BLOCK_MAX", rng.choice((0, 4)))
    monkeypatch.setattr(directory_blocks, "BLOCK_INTEGERS", rng.choice((1, 5, 64)))
    monkeypatch.setattr(directory, "SMALL_GROUP_DEVICES_MAX", 0)


def locate(file, wanted, on_corruption=None):
    groups = file.multi_device_groups(wanted, on_corruption=on_corruption)
    return ScanSelection(wanted).locate([SimpleNamespace(device_set=group) for group in groups])


def found_rows(file, wanted, on_corruption=None):
    """Return the range of rows for each (group, wanted device)."""
    rows = {}
    for source, positions, indexes in locate(file, wanted, on_corruption):
        for position, begin, end in zip(positions, *source.device_set.row_bounds(indexes), strict=True):
            rows[source.device_set.number, wanted[position]] = slice(begin, end)
    return rows


def expected_rows(groups, wanted):
    rows = {}
    wanted = set(wanted)
    for number, group in enumerate(groups):
        begin = 0
        for name, count in group.items():
            if name in wanted:
                rows[number, name] = slice(begin, begin + count)
            begin += count
    return rows


@pytest.mark.parametrize("version", [layout.STATISTICS_VERSION, layout.SUMMARIES_VERSION])
@pytest.mark.parametrize("seed", range(20))
def test_lookups_agree_with_dictionaries(seed, version, write, monkeypatch):
    rng = random.Random(seed)
    use_small_blocks(monkeypatch, rng)
    odd = {"".join(rng.choices('ab\0\n"ÿ\U0010ffff', k=rng.choice((0, 1, 2, 7, 8, 9, 40)))) for _ in range(300)}
    fleet = sorted(odd) if seed % 2 else FLEET[:200]
    groups = []
    for _ in range(rng.choice((1, 2, 5))):
        size = rng.choice((1, 30, 150))
        members = fleet[rng.randrange(50) :][:size] if rng.random() < 0.5 else sorted(rng.sample(fleet, size))
        counts = rng.choice(([3], [1, 2], [1, 1, 300]))
        groups.append({name: rng.choice(counts) for name in members})
    file = write(*groups, version=version)
    stored = sorted(set().union(*groups))
    swapped = [*stored[:5], *stored[5:7][::-1], *stored[7:]]
    samples = [rng.sample(fleet, count) for count in (1, 3, 20, 100)]
    for wanted in 2 * [fleet, stored, swapped, fleet[40:70], FLEET[-80:], *samples]:  # again from the caches
        assert found_rows(file, wanted) == expected_rows(groups, wanted)
        for source, positions, indexes in locate(file, wanted):
            assert [stored[n] for n in source.device_set.numbers_at(indexes)] == [wanted[n] for n in positions]
    for name in samples[2]:
        rows = {(group.number, name): group.rows_of(name) for group in file.multi_device_groups([name])}
        assert rows == expected_rows(groups, [name])
    assert list(file.directory().names.names) == stored
    assert list(describe_chunk_file(RealFileSystem(), file.info.path, check=True))[-1]["what"] == "checked"


def test_finding_a_device_or_a_site_reads_a_few_blocks(write, work):
    rng = random.Random(1)
    groups = [{name: rng.choice((1, 2)) for name in FLEET if rng.random() < share} for share in (0.99, 0.1)]
    file = write(*groups)
    for wanted, bytes_max in (FLEET[54_321:54_322], 8_000), (FLEET[7_000:8_000], 17_000):
        clear_caches()
        work.clear()
        assert found_rows(file, wanted) == expected_rows(groups, wanted) != {}
        assert work["bytes"] < bytes_max < file.index.directory[1] / 8
        assert work["strings"] < 2_200


def test_files_with_the_same_names_share_one_lookup(write, work):
    fleet = FLEET[:10_000]
    first, *others = (write(dict.fromkeys(fleet, rows) | {fleet[5]: 7}) for rows in (1, 2, 3))
    locate(first, fleet)
    work.clear()
    for file in others:
        ((source, _, indexes),) = locate(file, fleet)
        assert len(indexes) == source.device_set.device_count == len(fleet)
    assert not work


def test_untidy_fleet_is_matched_without_strings_and_cached_compactly(write, work):
    rng = random.Random(1)
    fleet = FLEET[:30_000]
    group = {name: 1 for name in fleet if rng.random() < 0.99}
    file = write(group)
    clear_caches()
    assert found_rows(file, fleet) == expected_rows([group], fleet)
    assert work["strings"] < len(fleet) / 10
    assert 0 < cache_statistics()["device_numbers"].bytes < len(fleet) / 4
    work.clear()
    assert found_rows(file, fleet) == expected_rows([group], fleet)
    assert not work


def test_every_corrupt_byte_of_a_directory_is_reported(write, monkeypatch):
    use_small_blocks(monkeypatch, random.Random(0))
    monkeypatch.setattr(index, "VERIFIED_FILE_BYTES_MAX", 0)
    fleet = FLEET[:12]
    file = write({name: 1 + number % 3 for number, name in enumerate(fleet[::2])}, dict.fromkeys(fleet[1::2], 2))
    offset, length, _ = file.index.directory
    raw = RealFileSystem().open(file.info.path)
    for position in range(offset, offset + length):
        intact = raw.read(position, 1)
        raw.write(position, bytes([intact[0] ^ 4]))
        clear_caches()
        reported = []
        with pytest.raises(CorruptData, match="the device directory") as raised:
            found_rows(file, fleet, reported.append)
        assert reported == [raised.value]
        with pytest.raises(CorruptData, match="the device directory"):
            list(describe_chunk_file(RealFileSystem(), file.info.path, check=True))
        raw.write(position, intact)
    raw.close()


@pytest.mark.parametrize("fault", ["out of order", "digest", "wrong groups"])
def test_check_finds_a_wrong_directory_with_valid_checksums(fault, write, monkeypatch):
    names = ["a", "c", "b"] if fault == "out of order" else ["a", "b", "c"]
    if fault == "digest":
        monkeypatch.setattr(file_names, "sha256", lambda _: SimpleNamespace(digest=lambda: bytes(32)))
    if fault == "wrong groups":
        arrays = iter(([], [0, 2, 4], [0, 2, 4]))  # the last should be [0, 3, 4]
        append = directory.append_integers
        monkeypatch.setattr(directory, "append_integers", lambda section, _: append(section, np.array(next(arrays))))
    file = write({names[0]: 1, names[2]: 1}, {names[1]: 1}, names=names)
    with pytest.raises(CorruptData, match=fault):
        list(describe_chunk_file(RealFileSystem(), file.info.path, check=True))


@pytest.mark.parametrize(("sections", "share_max"), [(900, 0), (1_020, 0.3), (1_100, 0.4), (1_500, 0.75)])
def test_repeated_scan_that_outgrows_the_cache_reloads_only_a_part(sections, share_max):
    cache = FileCache(1_000)
    loads = []
    for _ in range(4):
        loads.clear()
        for key in range(sections):
            cache.get(key, lambda: (loads.append(1) or "section", 1))
    assert len(loads) <= share_max * sections


def test_files_beyond_the_limit_do_not_stay_open(write, monkeypatch):
    monkeypatch.setattr("iotdb_cluster.storage.chunk.pages.OPEN_FILES_MAX", 2)
    files = [write({name: 3}) for name in FLEET[:6]]
    before = len(os.listdir("/dev/fd"))
    for name, file in zip(FLEET, files, strict=False):
        assert found_rows(file, [name]) == {(0, name): slice(0, 3)}
    assert len(os.listdir("/dev/fd")) <= before + 2


def flushed_store(disk):
    store = Store.open(disk, "/s")
    store.open_shard(SHARD, (1, 0))
    times = np.arange(5)
    shape = shape_of(("v",), (DataType.INT64,))
    store.write(SHARD, 1, 1, [Tablet(Devices(FLEET[:5]), shape, times, [Column(DataType.INT64, times)])])
    store_model.flush(store)
    return store


def test_corruption_that_is_found_after_opening_a_group_marks_the_shard():
    disk = SimulatedDisk(random.Random(1))
    store = flushed_store(disk)
    with store.reader(SHARD) as reader:
        (use,) = file_uses([reader])
        (source,) = scan_sources([reader], [use], None, None)
        disk.open(use.file.info.path).write(use.file.index.directory[0], b"????")
        with pytest.raises(CorruptData):
            ScanSelection(FLEET[:2]).locate([source])
    assert "the device directory" in store.corrupt[SHARD]


@pytest.mark.parametrize(("version", "written", "is_corrupt"), [("05", 1, False), ("05", 2, True), ("45", 1, True)])
def test_shard_that_was_only_too_new_for_0_6_is_not_corrupt(version, written, is_corrupt):
    disk = SimulatedDisk(random.Random(1))
    store = flushed_store(disk)
    header = f"4954534348554e4b{version}00000000000000"
    store.mark_corrupt(SHARD, f"/s/000001.chunk: not a chunk file of version 2 or 3 or 4: it begins with {header}")
    store.persist_corruption()
    store.close()
    assert bool(Store.open(disk, "/s", expected={SHARD: ExpectedShard(0, (1, written))}).corrupt) == is_corrupt
