"""Spares files the rewrite for deletions that match nothing in them. See docs/design/compaction.md."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from dataclasses import dataclass, field

from iotdb_cluster.storage.maintenance.jobs import JobStore, SteppedJob
from iotdb_cluster.storage.maintenance.manifest_changes import ManifestChange, publish_changes
from iotdb_cluster.storage.maintenance.stored_matches import has_values_to_erase
from iotdb_cluster.storage.read.reader import ShardReader
from iotdb_cluster.storage.read.sources import file_uses
from iotdb_cluster.storage.shards.shard import Shard, folded_after_merge
from iotdb_cluster.storage.shared.parts import ShardFile
from iotdb_cluster.storage.types import FileInfo, ShardId


@dataclass(slots=True)
class _CheckedShard:
    """One shard in a check. `reader` pins its files that have pending tombstones."""

    shard: Shard
    reader: ShardReader
    spared: dict[ShardFile, FileInfo] = field(default_factory=dict)  # the unmatched files, with their new entries
    done: bool = False  # the result is known, and those entries are durable
    file: ShardFile | None = None  # always None, because a check adds no file

    def change(self) -> ManifestChange:
        numbers = {info.name: number for number, info in self.shard.state.files.items()}
        return ManifestChange(self.shard, self, updated={numbers[info.name]: info for info in self.spared.values()})


class DeletionCheck(SteppedJob):
    """A compaction job that writes no file: it records tombstones as applied to the files that they do not match.

    The other files are noted in their shard's `activity`, and later jobs rewrite them. A shared file is rewritten as a
    whole, so a match in one of its parts counts for all that are checked together.
    """

    def __init__(self, store: JobStore, inputs: Sequence[tuple[Shard, ShardReader]]) -> None:
        """Prepare the check of the files that each reader pins. `inputs` must be sorted, and of one bucket."""
        super().__init__()
        self._store = store
        self._members = [_CheckedShard(shard, reader) for shard, reader in inputs]
        self._ended = False
        for member in self._members:
            member.shard.job_count += 1
            member.shard.compacting = True

    @property
    def _current(self) -> Shard:
        return next((member for member in self._members if member.reader.met_corruption), self._members[0]).shard

    @property
    def shard(self) -> ShardId:
        """The shard that identifies this job: its first, or the corrupt one if it has failed with `CorruptData`."""
        return self._current.id

    @property
    def is_obsolete(self) -> bool:
        """Whether the shard reported by the `shard` property has been dropped or replaced."""
        return self._current.dropped

    @property
    def input_paths(self) -> set[str]:
        """The paths of the checked files."""
        return {file.info.path for member in self._members for file in member.reader.snapshot.files}

    @property
    def bytes(self) -> int:
        """The size of the checked files."""
        return sum(file.info.bytes for member in self._members for file in member.reader.snapshot.files)

    def _steps(self) -> Generator[int]:
        unmatched_paths = set()
        for use in file_uses([member.reader for member in self._members]):
            if not has_values_to_erase(use):
                unmatched_paths.add(use.file.info.path)
            yield 0

        for member in self._members:
            snapshot = member.reader.snapshot
            member.spared = {
                file: file.info._replace(folded=folded_after_merge(snapshot.tombstones, [file.info]))
                for file in snapshot.files
                if file.info.path in unmatched_paths
            }
            member.done = not member.spared

        # Shards with their own manifest gain nothing from a batch, which would delay the flushes of all its members.
        changes = [member.change() for member in self._members if member.spared]
        batch = []
        for change in changes:
            if change.shard.manifest is None:
                batch.append(change)
            else:
                publish_changes(self._store, [change])
                yield 0
        publish_changes(self._store, batch)

    def finish(self) -> None:
        """Apply the results of the shards that are done.

        Call this once on the event loop, while no `run` or `step` is in progress.
        """
        if self._ended:
            return
        self._ended = True
        self._end()
        for member in self._members:
            shard = member.shard
            shard.compacting = False
            if member.done and not shard.dropped:
                _apply_result(member)
            member.reader.close()
            shard.job_count -= 1

    abort = finish


def _apply_result(member: _CheckedShard) -> None:
    shard = member.shard
    for file, info in member.spared.items():
        file.info = info  # open readers then skip these tombstones too, which changes none of their results
        shard.hidden.pop(file, None)
    matched = (file for file in member.reader.snapshot.files if file not in member.spared)
    shard.activity.matched_files = tuple(file.info.name for file in matched)
    shard.prune_tombstones()
    shard.mark_changed()
