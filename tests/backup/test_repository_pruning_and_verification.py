"""Random histories of a repository that two clusters share, in which one file at a time is damaged."""

from __future__ import annotations

from contextlib import nullcontext
from posixpath import basename
from random import Random
from typing import NamedTuple

import msgspec
import pytest

from iotdb_cluster.backup.archive import ArchivedFile, ArchiveIndex
from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.backup.repository.layout import BackupSnapshot, Repository
from iotdb_cluster.backup.repository.pruning import PENDING_MS_MAX, Pruning
from iotdb_cluster.backup.repository.reader import SnapshotArchive
from iotdb_cluster.backup.repository.stores import RetryPolicy
from iotdb_cluster.backup.repository.verification import RepositoryVerification
from iotdb_cluster.common.errors import CallerError, CorruptData
from iotdb_cluster.common.nodetool import PruneResult
from iotdb_cluster.common.retention import Retention
from tests.backup.archived_shards import random_shard
from tests.backup.scenario import Plant
from tests.simulator.disk import SimulatedDisk
from tests.support.raft_drivers import run_virtual, world_of


class Snapshot(NamedTuple):
    """A snapshot's cluster, and the names of its objects: the meta state, the index, and then the data."""

    cluster: str
    objects: list[str]


class RepositoryHistory:
    """A repository and a model of its snapshots. `victim` is the name of the damaged object or snapshot."""

    def __init__(self, seed: int, meta: bytes, database_id: int) -> None:
        self.rng = Random(seed)
        self.disk = SimulatedDisk()
        self.repository = Repository(world_of(seed, self.disk), "/r", RetryPolicy(), create=True)
        self.meta = meta
        self.shard = random_shard(self.rng, database_id, 0)
        self.snapshots: dict[str, Snapshot] = {}
        self.pending: dict[str, Snapshot] = {}  # only those that are young enough to protect their objects
        self.verified: dict[str, str] = {}  # by cluster, the snapshot whose new objects a prune has read last
        self.count = 0
        self.victim = ""
        self.has_wrong_size = self.has_lost_spare = False

    def sizes(self, folder: str) -> dict[str, int]:
        return {basename(path): size for path, size in self.disk.files(f"/r/{folder}")}

    def add(self, *folders: str, age_ms: int = 0) -> dict[str, Snapshot]:
        repository = self.repository
        sharing = repository.generation(), [name for old in self.snapshots.values() for name in old.objects]
        parts = []
        for number in self.rng.sample(range(6), 2):
            usable = self.sizes("objects").keys() - self.sizes("corrupt").keys()
            name, added_bytes = repository.put_object(b"data %d" % number, *sharing)
            assert (added_bytes, name in self.sizes("corrupt")) == (0 if name in usable else 6, False)
            parts.append(name)
        self.shard.files.update(dict.fromkeys(self.shard.files, ArchivedFile(12, 0, tuple(parts))))
        index, _ = repository.put_compressed(msgspec.msgpack.encode(ArchiveIndex({}, [self.shard])), *sharing)
        meta, _ = repository.put_compressed(self.meta, *sharing)
        self.count += 1
        name = f"20250101T{999 - self.count:06}Z-00000000"  # the clock runs backward
        cluster = self.rng.choice("aab")
        taken_ms = repository.world.clock.wall_ms() - age_ms
        for folder in folders:
            repository.put_snapshot(folder, BackupSnapshot(name, self.count, taken_ms, cluster, 0, 0, 0, meta, [index]))
        return {name: Snapshot(cluster, [*meta.parts, *index.parts, *parts])}

    async def run_round(self) -> None:
        rng, store = self.rng, self.repository.store
        self.snapshots |= self.add("snapshots", "spares")
        if rng.random() < 0.1:
            self.pending |= self.add("pending", age_ms=PENDING_MS_MAX - 60_000)
            self.add("pending", age_ms=PENDING_MS_MAX)
        name = rng.choice(list(self.snapshots))
        victim = rng.choice([name, *self.snapshots[name].objects])
        original = ("snapshots", name) if victim == name else ("objects", f"{victim[:2]}/{victim}")
        spare = [("spares", victim)] if victim in self.sizes("spares") else []
        files = {key: store.get(*key) for key in rng.choice([spare, [original], [original, *spare]])}
        self.victim = victim if original in files else ""
        self.has_lost_spare = len(files) == 2
        self.has_wrong_size = rng.random() < 0.4
        for key, data in files.items():
            store.put(*key, data[1:] if self.has_wrong_size else data[::-1])

        if rng.random() < 0.5:
            await self.verify(rng.choice(["", rng.choice(list(self.snapshots))]))
            await self.check_archive(is_salvage=rng.random() < 0.5)
        named = [name] if rng.random() < 0.3 else []
        await self.prune(rng.choice([0, 1, 1, 2]), named, [old for old in self.snapshots if rng.random() < 0.2])
        for (folder, path), data in files.items():
            if victim in self.sizes(folder):
                store.put(folder, path, data)

    async def verify(self, chosen: str) -> None:
        names = [name for name in self.snapshots if chosen in ("", name)]
        read, affected, missing = set(), [], {}
        for name in names:
            meta, index, *parts = objects = self.snapshots[name].objects
            if self.victim in (name, *objects):
                affected.append(name)
            if name != self.victim:
                read.update([meta, index] if self.victim == index and self.has_lost_spare else objects)
            costs = {meta: ["metadata"], index: ["schema", "data"]} if self.has_lost_spare else {}
            for kind in ["data"] if self.victim in parts else costs.get(self.victim, []):
                missing.setdefault(kind, []).append(name)
        marked = self.sizes("corrupt").keys() - read | read & {self.victim}

        job = Job(1, "verify", 0)
        job.result = report = await RepositoryVerification(self.repository, job).run(chosen)
        assert (report.ok, report.snapshots, report.corrupt_snapshots) == (not affected, len(names), affected)
        assert (report.objects, report.bytes) == (len(read), sum(map(self.sizes("objects").get, read - {self.victim})))
        assert report.problem_count == sum(self.victim in text for text in report.problems) == bool(affected)
        assert {item.kind: item.snapshots for item in report.missing} == missing
        assert report.missing_count == len(missing)
        assert self.sizes("corrupt").keys() == marked
        store = self.repository.store
        for name in set(names).difference(affected):
            assert store.get("spares", name) == store.get("snapshots", name)
            assert all(
                store.get("spares", root) == self.repository.get_object(root)
                for root in self.snapshots[name].objects[:2]
            )

    async def check_archive(self, *, is_salvage: bool) -> None:
        """Check that a restore finds a wrong size before it begins, and that a salvage finds any damage."""
        repository = self.repository.for_salvage() if is_salvage else self.repository
        unreadable = self.victim if self.has_lost_spare or not is_salvage else ""
        snapshots, _ = repository.snapshots()
        assert [snapshot.id for snapshot in snapshots] == [name for name in self.snapshots if name != unreadable]
        for snapshot in snapshots[-1:]:
            meta, index, *parts = self.snapshots[snapshot.id].objects
            advice = "use another" if is_salvage else "--salvage"
            with pytest.raises(CorruptData, match=advice) if meta == unreadable else nullcontext():
                archive = SnapshotArchive(repository, snapshot)
                await archive.check(archive.index.files(), Job(1, "restore", 0))
                assert len(archive.damage.indexes) == (index == unreadable)
                assert len(archive.damage.files) == (self.victim in parts and (is_salvage or self.has_wrong_size))

    def would_lose_data(self, kept: list[str], compared: list[str]) -> bool:
        """Return whether a prune must notice that the snapshots that it keeps are damaged.

        It reads what the newest adds to the verified one of those `compared`, or else to the oldest.
        """
        if any(self.victim == objects[1] for _, objects in self.pending.values()):
            return True
        if any(self.victim in (name, self.snapshots[name].objects[1]) for name in kept):
            return True
        for cluster, objects in dict(map(self.snapshots.get, kept)).items():  # the newest of each
            preferred = sorted(compared, key=lambda name: name not in self.verified.values())
            oldest = dict(map(self.snapshots.get, reversed(preferred))).get(cluster, objects)
            is_noticed = self.victim in objects and (self.has_wrong_size or self.victim not in oldest)
            if is_noticed or self.sizes("corrupt").keys() & objects:
                return True
        return False

    async def prune(self, keep_last: int, named: list[str], in_use: list[str]) -> None:
        clusters = {name: old.cluster for name, old in self.snapshots.items() if name not in (*named, self.victim)}
        ranks = {name: list(clusters.values())[n:].count(clusters[name]) for n, name in enumerate(clusters)}
        expired = [name for name, rank in ranks.items() if 0 < keep_last < rank and name not in in_use]
        kept = {name: old for name, old in self.snapshots.items() if name not in expired + named}
        needed = {name for _, objects in (kept | self.pending).values() for name in objects}
        sizes, marked = self.sizes("objects"), self.sizes("corrupt").keys()
        unused = [size for name, size in sizes.items() if name not in needed]
        is_refused = self.would_lose_data(list(kept), list(clusters) if keep_last else [])
        is_dry_run = self.rng.random() < 0.25
        files = dict(self.disk.files("/r"))
        generation = self.repository.generation()

        job = Job(1, "prune", 0)
        with pytest.raises(CorruptData, match="nothing was pruned") if is_refused else nullcontext():
            job.result = await Pruning(self.repository, Retention(keep_last), named, in_use, is_dry_run, job).run(1)
            assert job.result == PruneResult(list(kept), expired + named, len(unused), sum(unused))
        if is_dry_run:
            assert dict(self.disk.files("/r")) == files
        elif is_refused:
            assert self.sizes("objects") == sizes
        else:
            self.snapshots = kept
            self.verified |= {cluster: name for name, cluster in clusters.items() if keep_last}
            roots = {name for old in (kept | self.pending).values() for name in old.objects[:2]} & needed
            expected = {"objects": needed, "spares": roots | set(kept), "corrupt": marked & needed, "locks": set()}
            expected |= {"pending": set(self.pending), "generations": {str(generation + 1)}}
            assert {folder: set(self.sizes(folder)) for folder in expected} == expected
            while self.pending:
                self.repository.store.delete("pending", self.pending.popitem()[0])
        assert self.sizes("snapshots").keys() == self.snapshots.keys()


@pytest.fixture(scope="module")
def meta() -> tuple[bytes, int]:
    """A meta state, and the id of its only database."""
    with Plant() as plant:
        plant.write([0])
        return plant.state().dump(for_backup=True), plant.state().databases(hidden=True)[0].id


@pytest.mark.parametrize("seed", range(3))
def test_verifications_and_prunes_agree_with_the_model(seed: int, meta: tuple[bytes, int]) -> None:
    async def main() -> None:
        history = RepositoryHistory(seed, *meta)
        assert (await RepositoryVerification(history.repository, Job(1, "verify", 0)).run("")).ok
        for _ in range(60):
            await history.run_round()
        with pytest.raises(CallerError, match="has no snapshot unknown"):
            await history.verify("unknown")
        with pytest.raises(CallerError, match="has no snapshot unknown"):
            await history.prune(1, ["unknown"], [])

    run_virtual(main, debug=False)
