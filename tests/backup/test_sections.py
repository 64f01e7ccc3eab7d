"""A backup reads only the changed sections of an index. Its snapshots are still complete and free of dead values."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from random import Random
from typing import Any
from unittest.mock import AsyncMock, patch

import msgspec
import pytest

from iotdb_cluster.backup.archive import ArchivedFile, ArchivedShard, ArchiveIndex, pack
from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.backup.offered_group import OfferedGroup
from iotdb_cluster.backup.repository.base_snapshot import BaseSnapshot
from iotdb_cluster.backup.repository.comparison import Comparison
from iotdb_cluster.backup.repository.index import IndexObject, Inventory, SectionEntry, SharedUse
from iotdb_cluster.backup.repository.index_writer import IndexWriter
from iotdb_cluster.backup.repository.layout import SNAPSHOTS, BackupSnapshot, Repository
from iotdb_cluster.backup.repository.stores import RetryPolicy
from iotdb_cluster.cluster.slot_moves import CopyServer
from iotdb_cluster.cluster.transport.messages import ListedSection
from iotdb_cluster.storage import FileInfo, ShardId
from iotdb_cluster.storage.disk.manifest import ManifestState, manifest_bytes
from iotdb_cluster.storage.sections import SECTION_SHARDS, SectionKey, section_of
from tests.backup.scenario import REPOSITORY, WEEK_MS, Plant
from tests.simulator.disk import SimulatedDisk
from tests.support.raft_drivers import run_virtual, world_of
from tests.support.simulated_backups import files_below
from tests.support.stored_values import stored_doubles

WEEKS = [section * SECTION_SHARDS + week for section in (-1, 0, 2) for week in (0, 1, SECTION_SHARDS - 1)]
SHARING = pytest.mark.parametrize("shared_shards_min", [0, 2], ids=["own", "shared"])


class Years(Plant):
    """A plant with three shards in each of three sections, and a first snapshot of them."""

    def __init__(self, shared_shards_min: int, seed: int = 1) -> None:
        super().__init__(seed=seed, shared_shards_min=shared_shards_min, memtable_flush_bytes=1 << 20)
        self.write(WEEKS, 4)
        self.job("backup")

    def merge(self) -> None:
        self.execute("FULL MERGE")
        self.simulation.run_until(3_000)

    def newest_index(self) -> dict[ArchivedFile, IndexObject]:
        repository = Repository(self.nodes[1].context.world, REPOSITORY, RetryPolicy())
        return dict(repository.walk_index(repository.snapshots()[0][-1].indexes))

    def path_of(self, file: ArchivedFile) -> str:
        return next(path for path in self.files("objects") if path.endswith(file.parts[0]))


@contextmanager
def counted_work() -> Iterator[Counter[str]]:
    """Count the sections that are fetched or read, the manifests that are parsed and the pieces that are served."""
    counts = Counter[str]()

    def counting(name: str, method: Any) -> Any:
        def count(*arguments: Any) -> Any:
            counts[name] += 1
            return method(*arguments)

        return count

    with ExitStack() as patches:
        for name, owner, method in (
            ("fetched", OfferedGroup, "packed_shards"),
            ("read", BaseSnapshot, "read_section"),
            ("parsed", ArchivedShard, "state"),
            ("pieces", CopyServer, "_read"),
        ):
            patches.enter_context(patch.object(owner, method, counting(name, getattr(owner, method))))
        yield counts


class UndividedIndexWriter(IndexWriter):
    """Writes a root that has all shards, as 0.8.0 and earlier releases did."""

    def finish(self, head: ArchiveIndex) -> ArchivedFile:
        entries = [entry for _, entry in sorted(self._entries.items())]
        root = IndexObject(head.schemas, [], head.corrections, head.shard_maps)
        for section in (self._repository.index_object(entry.file) for entry in entries):
            root.shards += section.shards
            root.without_overwrites += section.without_overwrites
        file = self._put(root, ())
        self.inventories = [*(entry.inventory for entry in entries), Inventory.encode([file, *root.schemas.values()])]
        return file


def without_sections() -> AbstractContextManager[Any]:
    return patch("iotdb_cluster.backup.repository.writer.IndexWriter", UndividedIndexWriter)


@SHARING
def test_the_work_of_a_backup_follows_the_changed_sections(shared_shards_min: int) -> None:
    with counted_work() as counts, Years(shared_shards_min) as plant:
        chunk_count = len(plant.chunk_objects())
        assert counts == {"fetched": 3, "parsed": len(WEEKS), "pieces": chunk_count + 1}  # and the schema
        plant.job("prune")
        plant.restart_all()
        counts.clear()
        plant.job("backup")
        assert counts == {"pieces": 1}

        index = plant.newest_index()
        plant.sql(f"INSERT INTO m VALUES ({WEEK_MS + 9}, 's0', 1)")
        counts.clear()
        plant.job("backup")
        assert counts == {"fetched": 1, "read": 1, "parsed": 4, "pieces": 2}
        assert len(plant.newest_index().keys() - index.keys()) == 3  # a section, its catalog and the root


def test_damage_below_an_unchanged_section_is_repaired_by_the_next_backup() -> None:
    with Years(shared_shards_min=0) as plant:
        _, catalog, section, *_ = index = plant.newest_index()
        chunk = next(index[section].data_files())
        for path in map(plant.path_of, (catalog, section, chunk)):
            data = plant.files("objects")[path]
            for damaged in (None, data[:-1], data[::-1]):
                if damaged is None:
                    plant.disk(1).remove(path)
                else:
                    plant.put_files({path: damaged})
                if damaged == data[::-1]:
                    assert not plant.job("verify")["ok"]
                plant.job("backup")
                assert plant.files("objects")[path] == data

        spare = f"{REPOSITORY}/spares/{section.parts[0]}"
        for command in ("backup", "verify"):
            plant.disk(1).remove(spare)
            assert plant.job(command).get("ok", True)
            assert plant.disk(1).exists(spare)


@pytest.mark.parametrize("command", ["prune", "restore"])
def test_a_corrupt_section_that_a_job_has_met_is_replaced_by_the_next_backup(command: str) -> None:
    with Years(shared_shards_min=0) as plant:
        _, _, section, *_ = plant.newest_index()
        plant.disk(1).flip(plant.path_of(section), 20)
        assert "corrupt" in plant.failure(command, database="plant", new_database="copy")
        plant.job("backup")
        assert plant.job("verify")["ok"]


def test_a_lost_section_costs_only_its_shards() -> None:
    with Years(shared_shards_min=0) as plant:
        _, _, section, *_ = plant.newest_index()
        plant.disk(1).remove(plant.path_of(section))
        plant.disk(1).remove(f"{REPOSITORY}/spares/{section.parts[0]}")
        missing = plant.job("restore", database="plant", new_database="copy", salvage=True)["missing"]
        assert [(item["first_time"] // WEEK_MS, item["last_time"] // WEEK_MS) for item in missing] == [
            (-64, -63),
            (-1, -1),
        ]
        assert plant.rows("copy.m") == {key: value for key, value in plant.model.items() if key[0] >= 0}


def test_an_erased_value_leaves_a_stored_file_that_several_sections_share() -> None:
    with Years(shared_shards_min=2) as plant:
        secret = plant.model[0, "s0"]
        (first_file,) = plant.chunk_objects()
        plant.write([WEEKS[-1] + 1, WEEKS[-1] + 2])
        plant.merge()
        plant.job("backup")
        plant.job("prune", keep_last=1)
        assert first_file in plant.chunk_objects()

        plant.sql("DELETE FROM m WHERE time = 0")
        plant.merge()
        plant.job("backup")
        plant.job("prune", keep_last=1)
        assert secret not in stored_doubles(plant.chunk_objects().values())
        assert plant.restored_rows() == plant.rows()


def pinned_shard(shard_key: int, *, is_shared: bool) -> ArchivedShard:
    """Return a shard whose only file has 10 bytes, and may be half of a shared file."""
    info = FileInfo("", "", 10, 0, (1, 1), (1, 1), (0, 0), 0, 0, (1, 20) if is_shared else None)
    shard = ArchivedShard(f"units/1.{shard_key}.1", manifest_bytes(ManifestState(files={1: info})), {})
    shard.files.update((info.path, ArchivedFile(info.whole_bytes, 0, (info.path,))) for info in shard.infos())
    return shard


def test_an_unchanged_section_gives_up_a_stored_file_that_another_has_left() -> None:
    async def back_up(repository: Repository, shards: list[ArchivedShard]) -> list[str]:
        """Add a snapshot of shards in different sections, and return how it got each."""
        ancestors = [snapshot.id for snapshot in repository.snapshots()[0]]
        base = BaseSnapshot(repository, repository.snapshots()[0], "a", ancestors, 0)
        group = AsyncMock()
        group.sections = {n: ListedSection(*section_of(shard.id), shard.manifest) for n, shard in enumerate(shards)}
        group.packed_shards.side_effect = lambda index: pack([shards[index]])
        group.without_overwrites.return_value = ()
        plans = await Comparison(repository.world, base, Job(1, "backup", 0)).run([group], [1])
        stored = {
            path: ArchivedFile(file.size, 0, (repository.put_object(bytes(file.size), 0, ())[0],))
            for shard in shards
            for path, file in shard.files.items()
        }
        writer = IndexWriter(repository, base, 0)
        outcomes = []
        for plan in plans:
            if plan.unchanged:
                writer.keep_section(plan.unchanged)
                outcomes.append("unread")
            else:
                writer.add_section(plan, plan.matches(), stored)
                outcomes.append("stored" if plan.matches()[0].substitute else "pinned")
        root = writer.finish(ArchiveIndex({}, []))
        name = f"20250101T{len(ancestors):06}Z-00000000"
        repository.put_snapshot(SNAPSHOTS, BackupSnapshot(name, len(ancestors), 0, "a", 0, 0, 0, root, [root]))
        return outcomes

    async def main() -> None:
        repository = Repository(world_of(1, SimulatedDisk()), REPOSITORY, RetryPolicy(), create=True)
        shared = [pinned_shard(key, is_shared=True) for key in (0, SECTION_SHARDS)]
        compacted = [pinned_shard(key, is_shared=False) for key in (0, SECTION_SHARDS)]
        assert await back_up(repository, shared) == ["pinned", "pinned"]
        assert await back_up(repository, compacted) == ["stored", "stored"]
        assert await back_up(repository, compacted) == ["unread", "unread"]
        assert await back_up(repository, compacted[1:]) == ["pinned"]
        assert await back_up(repository, compacted[1:]) == ["unread"]

    run_virtual(main, debug=False)


@SHARING
def test_a_divided_index_reuses_the_files_of_an_undivided_one_and_earlier_releases_refuse_it(
    shared_shards_min: int,
) -> None:
    with without_sections():
        plant = Years(shared_shards_min)
    with plant, counted_work() as counts:
        plant.job("backup")
        assert counts["pieces"] == 1  # the schema
        assert dict(files_below(plant.disk(1), REPOSITORY))[f"{REPOSITORY}/format"] == b"iotdb backup repository 2\n"
        root, *_ = plant.newest_index().values()
        with pytest.raises(msgspec.ValidationError, match="shards"):
            msgspec.msgpack.decode(msgspec.msgpack.encode(root), type=ArchiveIndex)


def test_a_catalog_keeps_its_bytes() -> None:
    file = ArchivedFile(9, 7, ("a", "b"))
    uses = SharedUse.encode(SharedUse.of(ArchivedShard("", b"", {"p": file}), {"p": 4}, is_replaceable=True))
    entry = SectionEntry(SectionKey(3, 1), b"d", ArchivedFile(1, 2, ("c",)), (64, 2), Inventory.encode([file]), uses)
    assert entry.shard_ids() == [ShardId(3, 64), ShardId(3, 66)]
    assert msgspec.msgpack.encode(IndexObject(sections=[entry])).hex() == (
        "81a873656374696f6e739196920301c4016493010291a163924002c4282f42665b399ef840090000000000000007000000754f854d"
        "e3c27284ffffffffffffffff07000000c4196eadb91cc92923cc0900000000000000040000000000000001"
    )


def change_randomly(plant: Years, rng: Random) -> None:
    weeks = rng.sample([*WEEKS, 5, 70], rng.randint(1, 3))
    match rng.choice(["write", "write", "delete", "delete", "merge", "merge", "lose", "nothing"]):
        case "write":
            plant.write(weeks, rng.randint(1, 6))
        case "delete":
            times = range(weeks[0] * WEEK_MS, weeks[0] * WEEK_MS + rng.choice([1, 9, 70 * WEEK_MS]))
            plant.sql(f"DELETE FROM m WHERE time >= {times.start} AND time < {times.stop}")
            plant.model = {key: value for key, value in plant.model.items() if key[0] not in times}
        case "merge":
            plant.merge()
        case "lose":
            plant.disk(1).remove(rng.choice(list(plant.files("objects"))))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
@patch("iotdb_cluster.storage.maintenance.packing.UNPACKED_SHARDS_MAX", 0)
def test_chains_of_snapshots_restore_the_model_with_and_without_skipped_sections(seed: int) -> None:
    rng = Random(seed)
    with Years(shared_shards_min=0 if seed % 4 == 3 else 2, seed=seed + 1) as plant:
        for _ in range(6):
            change_randomly(plant, rng)
            change_randomly(plant, rng)
            with without_sections() if rng.random() < 0.15 else nullcontext():
                size = plant.job("backup")["bytes"]
            plant.job("prune", keep_last=1)
            assert size == sum(map(len, plant.files("objects").values()))
            assert plant.restored_rows() == plant.model
            plant.sql("DROP DATABASE copy")
            with (
                patch("tests.backup.scenario.REPOSITORY", "/compared"),
                patch.object(BaseSnapshot, "unchanged_section", return_value=None),
            ):
                plant.job("backup")
                assert plant.restored_rows() == plant.model
            plant.sql("DROP DATABASE copy")
