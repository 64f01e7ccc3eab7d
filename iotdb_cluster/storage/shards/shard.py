"""The in-memory state of one shard, and the rules for which tombstones still apply to its files."""

from __future__ import annotations

import posixpath
import threading
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from itertools import count
from typing import NamedTuple

from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage.disk.filenames import GENERATION_SHIFT, directory_number, parse_chunk_name
from iotdb_cluster.storage.disk.manifest import Manifest, ManifestState
from iotdb_cluster.storage.memory.memtable import Memtable
from iotdb_cluster.storage.shards.activity import ShardActivity
from iotdb_cluster.storage.shards.backlog import CompactionBacklog
from iotdb_cluster.storage.shards.fingerprint import ShardFingerprint, fingerprint_of
from iotdb_cluster.storage.shards.spill import Spill
from iotdb_cluster.storage.shared.parts import ShardFile
from iotdb_cluster.storage.tombstones import Tombstone
from iotdb_cluster.storage.types import NO_POSITION, FileExtent, FileInfo, MergeRequest, Position, ShardId


def applied_position(info: FileInfo) -> Position:
    """Return the position up to which tombstones have already been applied to a file."""
    return max(info.high, info.folded)


def applicable_tombstones(info: FileInfo, tombstones: Iterable[Tombstone]) -> list[Tombstone]:
    """Return the tombstones that are not yet applied to a file, and overlap its time range."""
    since = applied_position(info)
    return [s for s in tombstones if s.position > since and s.low <= info.last_time and s.high >= info.first_time]


def folded_after_merge(tombstones: Iterable[Tombstone], infos: Iterable[FileInfo]) -> Position:
    """Return the position up to which tombstones are applied in the file that results from merging `infos`.

    After a restart, some of the files may have a tombstone applied that the log has not replayed yet.
    """
    return max([min(info.folded for info in infos), *(tombstone.position for tombstone in tombstones)])


def active_tombstones(tombstones: Iterable[Tombstone], infos: Iterable[FileInfo]) -> list[Tombstone]:
    """Return the tombstones that may still hide points in any of the files, ordered by position.

    A tombstone without a lower bound, such as an expiry, supersedes earlier ones of its pattern that reach no further.
    """
    kept: list[Tombstone] = []
    tombstones = list(tombstones)
    oldest = min(map(applied_position, infos), default=None) if tombstones else None
    if oldest is None:
        return kept
    highest_by_pattern: dict[str | None, int] = {}
    for tombstone in reversed(tombstones):
        if tombstone.position <= oldest:
            break
        if tombstone.pattern in highest_by_pattern and tombstone.high <= highest_by_pattern[tombstone.pattern]:
            continue
        if tombstone.low == INT64_MIN and tombstone.rows is None:
            highest_by_pattern[tombstone.pattern] = tombstone.high
        kept.append(tombstone)
    return kept[::-1]


_INSTANCE_IDS = count(1)


class HiddenShare(NamedTuple):
    """The estimated share of a file's points that the tombstones up to `position` hide."""

    position: Position
    share: float


class SealedMemtable:
    """A frozen memtable that is waiting to be flushed, and the progress of its flush."""

    def __init__(self, memtable: Memtable, sequence: int) -> None:
        self.memtable = memtable
        self.sequence = sequence  # sequence number of its last write
        self.has_job = False  # an unfinished flush job exists for it
        self.done = False  # durable; set by the worker
        self.file: ShardFile | None = None  # the result of the flush; None if no points remained


class Shard:
    """The memtables, files and tombstones of an open shard.

    The event loop owns it, except for the manifest and file numbers, which workers change under `lock`. `flushing`
    ensures that one thread flushes at a time, in order.
    """

    def __init__(self, shard_id: ShardId, directory: str, manifest: Manifest | None, state: ManifestState) -> None:
        self.id = shard_id
        self.directory = directory
        self.name = posixpath.basename(directory)
        self.directory_number = directory_number(directory)
        self.generation = self.directory_number >> GENERATION_SHIFT
        self.log_generation = self.generation  # lower while the log replays entries for a retired predecessor
        self.manifest = manifest  # guarded by lock; None until the first flush
        self.state = state  # guarded by lock; the durable state, or the initial one before the first flush
        self.lock = threading.Lock()
        self.flushing = threading.Lock()
        self.dropped = False  # changed under lock
        self.compacting = False
        self.merge = MergeRequest.NONE  # the pending MERGE request
        self.is_compacted = False  # compaction has nothing to do here until files, deletions or `merge` change
        self.backlog: CompactionBacklog | None = None  # that of its store, while the shard is open
        self.activity = ShardActivity(consolidations=1 if state.files else 0)
        self.job_count = 0  # jobs that may touch the directory
        self.readers = 0
        self.worker_holds = 0  # workers without a job that need it unpacked; guarded by the lock of its `ShardTable`
        self.adopted_index: int | None = None  # index of the entry that moved it here; replayed until it has a manifest
        self.opened = state.opened
        self.flushed = state.flushed
        self.lineage = state.lineage  # as of `flushed`
        self.required = NO_POSITION  # if its files are corrupt or missing: the position that they had reached
        self.spill: Spill | None = None  # if it is corrupt: the last changes up to `required`
        self.position = state.flushed
        self.is_new = manifest is None  # cleared by the first seal
        self.sequence = 0
        self.settled = 0  # sequence number of the last flushed write or the last deletion
        self.instance_id = next(_INSTANCE_IDS)  # unique within this process
        self.files: list[ShardFile] = []
        self.hidden: dict[ShardFile, HiddenShare] = {}  # estimated share of deleted points, for each surveyed file
        self.outdated: dict[ShardFile, bool] = {}  # of the surveyed files: whether they have an earlier version
        self.rows: dict[ShardFile, int] = {}  # estimated, for the surveyed files of the lowest size tier
        self.delays_backup = False  # a backup waits until compaction has brought the shard's rows together
        self.abandoned = False  # its database is dropped, but this replica has not applied that yet
        self.is_confirmed = False  # since it was loaded, a majority of the replicas has found no point missing
        self.active = Memtable(key_partition(self.id.shard_key))
        self.sealed: list[SealedMemtable] = []
        self.tombstones: list[Tombstone] = list(state.tombstones)

    def own_manifest(self, files: FileSystem) -> Manifest:
        """Return the manifest in the shard's directory. A new or corrupt shard has none open, and may lack the file."""
        return self.manifest or Manifest(files, self.directory, self.state)

    def state_with(
        self, added: Mapping[int, FileInfo], removed: Collection[int] = (), flushed: Memtable | None = None
    ) -> ManifestState:
        """Return the manifest state that results from a flush or a change of files. The caller holds `lock`."""
        state = self.state
        files = {**state.files, **added}
        for number in removed:
            del files[number]
        tombstones, flushed_position = state.tombstones, state.flushed
        lineage = state.recorded_lineage
        if flushed is not None:
            lineage = flushed.changes.extend_lineage(state.lineage, state.flushed)
            tombstones, flushed_position = [*tombstones, *flushed.tombstones], max(flushed_position, flushed.high)
        kept = active_tombstones(tombstones, files.values()) if tombstones else []
        return ManifestState(state.opened, flushed_position, state.next_file, files, kept, state.before_move, lineage)

    def flushed_state(self) -> ManifestState:
        """Return the manifest of a copy of the shard's files, as the event loop sees them."""
        infos = {parse_chunk_name(file.info.name) or 0: file.info for file in self.files}
        durable = [tombstone for tombstone in self.tombstones if tombstone.position <= self.flushed]
        tombstones = active_tombstones(durable, infos.values())
        next_file = max(infos, default=0) + 1
        return ManifestState(
            self.opened, self.flushed, next_file, infos, tombstones, self.state.before_move, self.lineage
        )

    def position_after_flush(self) -> Position:
        """Return the position that the files must reach once the memtables are flushed, or the shard is repaired."""
        if self.log_generation < self.generation:  # the log has not reached the shard that is stored
            return NO_POSITION
        position = max(self.flushed, self.required, self.active.high)
        for sealed in self.sealed:
            position = max(position, sealed.memtable.high)
        return position

    def fingerprint(self) -> ShardFingerprint:
        """Return the fingerprint that the shard has once its memtables are flushed."""
        state = ManifestState(
            self.opened, self.flushed, before_move=self.state.before_move, recorded_lineage=self.lineage
        )
        for memtable in self.memtables():
            state.recorded_lineage = memtable.changes.extend_lineage(state.lineage, state.flushed)
            state.flushed = max(state.flushed, memtable.high)
        return fingerprint_of(self.id, self.name, state)

    def file_extents(self) -> list[FileExtent]:
        """Return the sizes of the files. May be called from any thread."""
        return [FileExtent(self.id, file.info.bytes, file.info.first_time) for file in list(self.files)]

    def memtables(self) -> list[Memtable]:
        """Return the sealed memtables and the active one, in write order."""
        return [*(sealed.memtable for sealed in self.sealed), self.active]

    def seal(self) -> None:
        """Freeze the active memtable."""
        self.sealed.append(SealedMemtable(self.active, self.sequence))
        self.active = Memtable(key_partition(self.id.shard_key))
        self.is_new = False

    def mark_changed(self) -> None:
        """Make compaction look at the shard again."""
        self.is_compacted = False
        if self.backlog is not None and not self.dropped:
            self.backlog.add(self.id)

    def sort_files(self) -> None:
        """Sort the shard's files into write order, and drop the compaction estimates of removed files."""
        self.mark_changed()
        self.files.sort(key=lambda file: file.info.high)
        self.hidden = {file: share for file, share in self.hidden.items() if file in self.files}
        self.outdated = {file: self.outdated[file] for file in self.files if file in self.outdated}
        self.rows = {file: self.rows[file] for file in self.files if file in self.rows}
        self.report_outdated()

    def report_outdated(self) -> None:
        """Tell the backlog how many of the shard's bytes are in files of earlier versions."""
        if self.backlog is not None and not self.dropped:
            size = sum(file.info.bytes for file, is_outdated in self.outdated.items() if is_outdated)
            self.backlog.outdated.set_bytes(self.id, size)

    def prune_tombstones(self) -> None:
        """Discard the tombstones that no longer apply to any file or memtable."""
        if not self.tombstones:
            return
        durable = [tombstone for tombstone in self.tombstones if tombstone.position <= self.flushed]
        for_files = {id(tombstone) for tombstone in active_tombstones(durable, (file.info for file in self.files))}
        oldest = min((memtable.low for memtable in self.memtables() if memtable.low is not None), default=None)
        self.tombstones = [
            tombstone
            for tombstone in self.tombstones
            if id(tombstone) in for_files or (oldest is not None and tombstone.position >= oldest)
        ]

    def next_file_number(self) -> int:
        """Allocate a file number that has never been used in the shard's directory."""
        with self.lock:
            state = self.state
            number = state.next_file
            self.state = replace(state, next_file=number + 1)
            return number
