"""Loads the shards of a store at startup, and checks them against what the last checkpoint recorded.

A crash leaves files that no manifest lists, and directories without a manifest. So does the loss of a manifest or of
its end. Only the checkpoint can tell the two apart, so such leftovers are deleted only if their shard passes the check.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

from iotdb_cluster.common.errors import CorruptData, SystemFault
from iotdb_cluster.common.shard_keys import key_bucket
from iotdb_cluster.runtime.world import FileSystem, read_file
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.chunk.caches import FileCache
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.disk.durable import disk_faults, open_listed_file
from iotdb_cluster.storage.disk.filenames import ABSENT, GENERATION_SHIFT, MANIFEST, directory_number, parse_shard_name
from iotdb_cluster.storage.disk.manifest import Manifest, ManifestState
from iotdb_cluster.storage.shards.shard import Shard
from iotdb_cluster.storage.shards.spill import Spill
from iotdb_cluster.storage.shared.files import SharedFiles
from iotdb_cluster.storage.shared.parts import FilePart
from iotdb_cluster.storage.types import NO_POSITION, ExpectedShard, Position, ShardId

# If 0.6.0 is started after an upgrade, it examines files until it has a quorum and learns that it must stop.
_TOO_NEW_FOR_0_6 = (
    "not a chunk file of version 2 or 3 or 4: it begins with "
    + layout.HEADER.pack(layout.MAGIC, layout.SUMMARIES_VERSION).hex()
)
# Release 0.7.0 compared counts of different log indexes, so this reason does not prove damage.
_OUTVOTED_BY_0_7 = re.compile(r"it has \d+ points, but ")


@dataclass(slots=True)
class LoadFindings:
    """What a start has found on disk besides the shards, with the reason for each corrupt one.

    `next_directory` has a number above those of a shard's directories, if it has others than its current one.
    `leftovers` are directories without a manifest that may hold the files of a corrupt or missing shard. `disputed` are
    the shards that release 0.7.0 has outvoted.
    """

    corrupt: dict[ShardId, str] = field(default_factory=dict)
    next_directory: dict[ShardId, int] = field(default_factory=dict)
    leftovers: list[str] = field(default_factory=list)
    disputed: list[ShardId] = field(default_factory=list)


class ShardLoader:
    """Reads shards from the directory of a store. Its methods block, and raise SystemFault if the disk fails."""

    def __init__(self, files: FileSystem, directory: str, shared: SharedFiles, cache: FileCache) -> None:
        self._files = files
        self._directory = directory
        self._shared = shared
        self._cache = cache

    def load_all(
        self,
        names: Iterable[str],
        expected: Mapping[ShardId, ExpectedShard],
        spills: Mapping[ShardId, Spill],
        accept: Callable[[Shard, int], None],
    ) -> LoadFindings:
        """Load the shards of the directories with these names, and those of the shared manifest.

        Each is passed to `accept` at once, with the number of shards, so that they need not all be in memory.
        """
        stored = LoadFindings()
        listed = set(names)
        names_by_shard: dict[ShardId, list[str]] = {}
        for name in sorted(listed.union(self._shared.states)):
            if (parsed := parse_shard_name(name)) is not None:
                names_by_shard.setdefault(parsed[0], []).append(name)
        for shard_id, shard_names in names_by_shard.items():
            numbers = [directory_number(name) % (1 << GENERATION_SHIFT) for name in shard_names]
            leftovers = [name for name in shard_names if name in listed and not self._has_manifest(name)]
            usable = [name for name in shard_names if name not in leftovers or name in self._shared.states]
            if len(shard_names) > 1 or not usable:
                stored.next_directory[shard_id] = max(numbers) + 1
            if usable:
                shard = self._load_newest(stored, shard_id, usable, expected.get(shard_id), spills.get(shard_id))
                accept(shard, len(names_by_shard))
                # A shard of the shared manifest gets one of its own when its spill is appended.
                leftovers = [name for name in leftovers if not self._has_manifest(name)]
            is_missing = not usable and shard_id in expected
            if is_missing or shard_id in stored.corrupt:
                stored.leftovers += [f"{self._directory}/{name}" for name in leftovers]
            else:
                self._remove_directories(leftovers)
        return stored

    def _has_manifest(self, name: str) -> bool:
        """Return whether a directory has a manifest, which then takes precedence over the shared one."""
        path = f"{self._directory}/{name}/{MANIFEST}"
        with disk_faults(path):
            if not self._files.exists(path):
                return False
        self._shared.supersede(name)
        return True

    def _remove_directories(self, names: Iterable[str]) -> None:
        for path in (f"{self._directory}/{name}" for name in names):
            with disk_faults(path):
                if self._files.exists(path):
                    self._files.remove_tree(path)

    def _load_newest(
        self,
        stored: LoadFindings,
        shard_id: ShardId,
        names: list[str],
        expected: ExpectedShard | None,
        spill: Spill | None,
    ) -> Shard:
        """Load a shard from its newest directory. It has older ones if a repair was interrupted."""
        *older, newest = sorted(names, key=directory_number)
        self._shared.forget(older)
        self._remove_directories(older)
        path = f"{self._directory}/{newest}"
        required = NO_POSITION
        generation = directory_number(newest) >> GENERATION_SHIFT
        if expected is not None and (generation == expected.generation or not key_bucket(shard_id.shard_key)):
            required = expected.flushed  # the positions of other generations are not comparable
        try:
            if _OUTVOTED_BY_0_7.match(self._lift_marker(f"{path}/{ABSENT}")):
                stored.disputed.append(shard_id)
            if spill is None or required == NO_POSITION:
                shard = self.load(shard_id, path, required)
            else:
                with self._releasing_on_failure(self.load(shard_id, path, spill.state.opened)) as loaded:
                    shard = self._with_spill(loaded, spill)
        except SystemFault as error:
            stored.corrupt[shard_id] = str(error)
            shard = Shard(shard_id, path, None, ManifestState())
            shard.required = required
        return shard

    def _lift_marker(self, path: str) -> str:
        """Remove a marker that an earlier release may have put on an intact shard, and return its reason, if any.

        Raises CorruptData for any other marker.
        """
        with disk_faults(path):
            if not self._files.exists(path):
                return ""
            reason = read_file(self._files, path).decode(errors="replace")
            if not reason.endswith(_TOO_NEW_FOR_0_6) and not _OUTVOTED_BY_0_7.match(reason):
                raise CorruptData(reason)
            self._files.remove(path)  # writes that the shard has missed since are detected by its position
        return reason

    def _with_spill(self, shard: Shard, spill: Spill) -> Shard:
        """Durably add the spilled changes to a shard whose files were put back, and return the result."""
        if shard.flushed >= spill.state.flushed:
            return shard
        state = spill.append_to(self._files, shard.directory, shard.state)
        merged = Shard(shard.id, shard.directory, Manifest.create(self._files, shard.directory, state), state)
        self._shared.supersede(shard.name)
        added = [info for number, info in state.files.items() if number not in shard.state.files]
        merged.files = [*shard.files, *(ChunkFile(self._files, info, self._cache) for info in added)]
        merged.sort_files()
        merged.prune_tombstones()
        return merged

    def load(self, shard_id: ShardId, path: str, required: Position = NO_POSITION) -> Shard:
        """Load a shard, and delete the files that its manifest does not list.

        Raises CorruptData, and deletes nothing, if a file is invalid or the shard is not flushed up to `required`.
        """
        shared_state = self._shared.states.get(posixpath.basename(path))
        manifest = Manifest.open(self._files, path) if shared_state is None else None
        state = manifest.state if manifest is not None else shared_state or ManifestState()

        # An outdated manifest looks valid. Only the checkpoint shows that it lacks writes, which the
        # log may have dropped.
        if state.flushed < required:
            raise CorruptData(
                f"{path}: its manifest is lost, truncated or outdated: it ends at log position {state.flushed}, but "
                f"the shard was flushed up to {required}"
            )

        # Reading all files would make a start too slow, so their checksums are left to reads and scrubbing.
        shard = Shard(shard_id, path, manifest, state)
        shard.is_new = False
        with self._releasing_on_failure(shard):
            self._open_files(shard)
        return shard

    @contextmanager
    def _releasing_on_failure(self, shard: Shard) -> Iterator[Shard]:
        """Give up the parts of a shard that fails to load. Their shared files could otherwise never be removed."""
        try:
            yield shard
        except SystemFault:
            for part in shard.files:
                if isinstance(part, FilePart):
                    self._shared.close_part(part)
                    self._shared.release_part(part.info)  # the start lists a file without users among its leftovers
            raise

    def _open_files(self, shard: Shard) -> None:
        """Open the files that a shard's manifest lists, and delete the others."""
        path, state, manifest = shard.directory, shard.state, shard.manifest
        for info in state.files.values():
            if info.part_of is not None:
                shard.files.append(self._shared.open_part(shard.id, info))
                continue
            with open_listed_file(self._files, info.path) as file:
                info.check_size(file.size())
            shard.files.append(ChunkFile(self._files, info, self._cache))
        shard.sort_files()

        # Only after these checks are unlisted files known to be leftovers, rather than data that the manifest has lost.
        if manifest is not None:
            listed = {MANIFEST, *(info.name for info in state.files.values() if info.part_of is None)}
            with disk_faults(path):
                for name in self._files.list(path):
                    if name not in listed:
                        self._files.remove(f"{path}/{name}")
