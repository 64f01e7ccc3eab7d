"""The downloads of a restore, against a model of which files each order of batches needs and keeps."""

import math
from collections import Counter
from collections.abc import Iterator
from contextlib import AsyncExitStack
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from iotdb_cluster.backup.archive import ArchiveDamage, ArchivedFile, ArchivedShard
from iotdb_cluster.backup.restore import scratch
from iotdb_cluster.backup.restore.scratch import ScratchFiles, remove_scratch, scratch_directory
from iotdb_cluster.common.errors import CorruptData, NoRoom
from iotdb_cluster.storage.maintenance import sharing
from iotdb_cluster.storage.read.point_count import count_points
from tests.backup.full_copies import snapshot_archive
from tests.backup.test_load_order import History
from tests.support.simulated_backups import files_below, run_job

SHARED_WEEKS = [0, 2], [1, 3]
COPIES = 100  # so that these small files fit into whole blocks even if room is tight


@pytest.fixture(scope="module")
def history() -> Iterator[History]:
    """A cluster with a backup of two shared files, each for two shards, and of a shard with its own file."""
    with History() as cluster:
        with patch.object(sharing, "TIER_BYTES", math.inf):
            for weeks in (*SHARED_WEEKS, [4]):
                cluster.load([0], weeks)
                cluster.sql("FLUSH")
            assert not run_job(cluster, "backup")["failure"]
        yield cluster


class Downloads:
    """Scratch files over an archive that counts its reads, and ends each in its `error`, if it has one."""

    def __init__(self, history: History) -> None:
        self._history = history
        self.node = history.nodes[1].context
        self._archive = snapshot_archive(history, "/backup")
        self.shards = self._archive.index.shards
        self.damage = ArchiveDamage()
        self.reads = Counter[ArchivedFile]()
        self.error: Exception | None = None
        remove_scratch(self.node.world.files, scratch_directory(self.node))
        self.scratch = ScratchFiles(self.node, SimpleNamespace(read=self._read, damage=self.damage), self.shards)

    def _read(self, file: ArchivedFile) -> Iterator[bytes]:
        self.reads[file] += 1
        data = b"".join(self._archive.read(file))
        yield from (data[:7], data[7:])
        if self.error:
            raise self.error

    def stored(self) -> list[bytes]:
        disk, directory = self._history.disk(1), scratch_directory(self.node)
        return sorted(data for _, data in files_below(disk, directory)) if disk.exists(directory) else []

    def contents(self, files: set[ArchivedFile]) -> list[bytes]:
        return sorted(b"".join(self._archive.read(file)) for file in files)


def file_of(shard: ArchivedShard) -> ArchivedFile:
    (file,) = shard.files.values()
    return file


@patch.object(scratch, "COPIES_PER_DOWNLOAD", COPIES)
@pytest.mark.parametrize("seed", range(8))
def test_a_file_stays_while_it_is_open_or_needed_and_there_is_room(history: History, seed: int) -> None:
    rng, downloads = Random(seed), Downloads(history)
    shared = {file for file, users in Counter(map(file_of, downloads.shards)).items() if users > 1}
    assert (len(downloads.shards), len(shared)) == (5, 2)
    unfinished, opened = {shard.id: shard for shard in downloads.shards}, {}
    present, reads = set[ArchivedFile](), Counter[ArchivedFile]()

    while unfinished:
        shard = rng.choice(list(unfinished.values()))
        file, progress = file_of(shard), []
        if shard.id in opened:
            history.run(opened.pop(shard.id).aclose())
            present -= {file} - shared
            if rng.random() < 0.6:
                history.run(downloads.scratch.finish([unfinished.pop(shard.id)]))
                present &= {*map(file_of, unfinished.values())}
        else:
            size, is_tight = file.size * (file not in present), rng.random() < 0.4
            if is_tight and size:
                present &= {file_of(unfinished[key]) for key in opened}
            stack = opened[shard.id] = AsyncExitStack()
            with patch.object(downloads.node.copy_space, "room_bytes", return_value=max(0, COPIES * size - is_tight)):
                (reader,) = history.run(stack.enter_async_context(downloads.scratch.open([shard], progress.append)))[1]
            assert (sum(progress), reader.snapshot.shard) == (size, shard.id)
            assert count_points(reader) * len(downloads.shards) == 2 * len(history.model)  # with the row markers
            reads[file] += bool(size)
            present.add(file)
        assert (downloads.stored(), downloads.reads) == (downloads.contents(present), reads)
    assert downloads.stored() == []


@pytest.mark.parametrize("error", [NoRoom("planted"), CorruptData("planted")])
def test_a_failed_download_is_repeated_and_only_damage_is_recorded(history: History, error: Exception) -> None:
    downloads = Downloads(history)
    shard = min(downloads.shards, key=lambda each: each.id)

    async def points() -> int:
        async with downloads.scratch.open([shard]) as opened:
            return count_points(opened.readers[0])

    downloads.error = error
    with pytest.raises(type(error), match="planted"):
        history.run(points())
    if isinstance(error, NoRoom):
        assert (downloads.stored(), downloads.damage.files) == ([], {})
    else:
        assert downloads.damage.files == {file_of(shard): "planted"}
    downloads.error = None
    assert history.run(points())
    assert downloads.reads == {file_of(shard): 2}
