"""Reads the objects of snapshots and compares them with their checksums."""

from __future__ import annotations

import logging
from collections.abc import Collection

from iotdb_cluster.backup.archive import ArchivedFile
from iotdb_cluster.backup.damage import describe_missing, find_missing
from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.backup.repository.layout import CORRUPT, BackupSnapshot, ObjectSet, Repository
from iotdb_cluster.backup.repository.reader import SnapshotArchive
from iotdb_cluster.backup.workers import blocking, for_each
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.nodetool import MissingItem, VerifyResult

logger = logging.getLogger(__name__)

PROBLEMS_SHOWN_MAX = 100


class RepositoryVerification:
    """One run of `nodetool verify`. An object that several snapshots share is read once."""

    def __init__(self, repository: Repository, job: Job) -> None:
        self._repository = repository
        self._job = job
        self._checked = ObjectSet()
        self._intact: set[ArchivedFile] = set()  # parts of indexes, including all that they refer to
        self._index_objects: dict[str, None] = {}  # those below the roots
        self._problems: dict[str, str] = {}  # by object
        self._missing: dict[str, MissingItem] = {}  # by text, each with the snapshots that lack it
        self._objects = self._bytes = 0

    async def run(self, snapshot_id: str) -> VerifyResult:
        """Verify one snapshot, or all if `snapshot_id` is empty, and return a report."""
        repository = self._repository
        snapshots, corrupt = await blocking(repository.world, repository.snapshots)
        snapshots = [snapshot for snapshot in snapshots if snapshot_id in ("", snapshot.id)]
        corrupt = [name for name in corrupt if snapshot_id in ("", name)]
        if snapshot_id and not snapshots and not corrupt:
            raise repository.unknown_snapshot(snapshot_id)

        affected = [snapshot for snapshot in snapshots if not await self._is_intact(snapshot)]
        for snapshot in affected:
            await blocking(repository.world, self._add_missing, snapshot)

        # Backups reuse objects without reading them, so an unmarked corrupt one would damage later snapshots too. A
        # failure to write is only logged, because a read-only repository must still get its report.
        await blocking(repository.world, repository.mark_corrupt_if_writable, self._problems)
        try:
            await blocking(repository.world, self._tidy, snapshots)
        except OSError as error:
            logger.warning("cannot update the markers and spares of %s: %s", repository.location, error)

        problems = [*(f"snapshot {name} is missing or corrupt" for name in corrupt), *self._problems.values()]
        return VerifyResult(
            ok=not problems,
            snapshots=len(snapshots) + len(corrupt),
            objects=self._objects,
            bytes=self._bytes,
            corrupt_snapshots=corrupt + [snapshot.id for snapshot in affected],
            problems=problems[:PROBLEMS_SHOWN_MAX],
            problem_count=len(problems),
            missing=list(self._missing.values())[:PROBLEMS_SHOWN_MAX],
            missing_count=len(self._missing),
        )

    def _add_missing(self, snapshot: BackupSnapshot) -> None:
        """Record the tables and time ranges that even a salvage of a damaged snapshot would lack."""
        try:
            archive = SnapshotArchive(self._repository.for_salvage(), snapshot)
        except CorruptData:
            described = [MissingItem(name="", kind="metadata", text="all databases and tables")]
        else:
            for file in archive.index.files():
                archive.damage.files.update(
                    (file, self._problems[name]) for name in file.parts if name in self._problems
                )
            missing = find_missing(archive.meta, archive.index, archive.damage, archive.meta.databases(hidden=True))
            described = describe_missing(archive.meta, missing)
        for item in described:
            known = self._missing.setdefault(item.text, item)
            known.snapshots = [*(known.snapshots or ()), snapshot.id]

    def _tidy(self, snapshots: list[BackupSnapshot]) -> None:
        """Renew damaged spares, and unmark the objects that have been repaired."""
        for snapshot in snapshots:
            if self._problems.keys().isdisjoint(snapshot.root_objects):
                self._repository.renew_spares(snapshot)
        for name in self._index_objects:
            if name not in self._problems:
                self._repository.renew_spare(name)
        for name in list(self._repository.store.names(CORRUPT)):
            if name in self._checked and name not in self._problems:
                self._repository.store.delete(CORRUPT, name)

    async def _is_intact(self, snapshot: BackupSnapshot) -> bool:
        is_intact = await self._check_all(snapshot.root_objects, f"verifying {snapshot.id}")
        for number, root in enumerate(snapshot.indexes, 1):
            names, index_files = await blocking(self._repository.world, self._objects_below, root)
            phase = f"verifying {snapshot.id}, group {number} of {len(snapshot.indexes)}"
            if await self._check_all(names, phase):
                self._intact.update(index_files)
            else:
                is_intact = False
        return is_intact

    def _objects_below(self, root: ArchivedFile) -> tuple[Collection[str], list[ArchivedFile]]:
        """Return the objects of a group that are not known to be intact, and the parts of its index among them."""
        names: dict[str, None] = {}
        index_files = []

        def record_loss(file: ArchivedFile, error: CorruptData) -> None:  # its spare is damaged too
            self._problems.setdefault(file.parts[0], str(error))
            names.update(dict.fromkeys(file.parts))

        for file, content in self._repository.for_salvage().walk_index([root], record_loss, self._intact):
            index_files.append(file)
            names.update((name, None) for each in (file, *content.data_files()) for name in each.parts)
            self._index_objects.update((name, None) for child in content.children for name in child.parts)
        return names, index_files

    async def _check_all(self, names: Collection[str], phase: str) -> bool:
        """Read the objects that have not been read yet. Return whether all of `names` are intact."""
        world = self._repository.world
        unchecked = await blocking(world, lambda: [name for name in dict.fromkeys(names) if name not in self._checked])
        self._job.begin_phase(phase, len(unchecked), "objects")
        await for_each(unchecked, self._check)
        await blocking(world, self._checked.update, unchecked)
        return await blocking(world, lambda: not any(name in names for name in self._problems))

    async def _check(self, name: str) -> None:
        try:
            data = await blocking(self._repository.world, self._repository.get_object, name)
            self._bytes += len(data)
        except CorruptData as error:
            self._problems[name] = str(error)
        self._objects += 1
        self._job.done += 1
