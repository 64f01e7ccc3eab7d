"""The changes to a corrupt shard that the log no longer keeps. See docs/design/damage.md.

A spill has the layout of a shard's directory. It lies outside the store's directory, so that an operator who puts files
back does not overwrite it. It exists since cluster level 9.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import closing
from dataclasses import replace
from typing import NamedTuple

from crc32c import crc32c

from iotdb_cluster.common.errors import CorruptData, SystemFault
from iotdb_cluster.common.shard_keys import key_bucket
from iotdb_cluster.runtime.world import FileSystem, is_file_damage, read_file
from iotdb_cluster.storage.disk.durable import disk_faults, make_directory, open_listed_file
from iotdb_cluster.storage.disk.filenames import GENERATION_SHIFT, MANIFEST, chunk_name, parse_shard_name, shard_name
from iotdb_cluster.storage.disk.manifest import Manifest, ManifestState
from iotdb_cluster.storage.disk.verification import STEP_BYTES
from iotdb_cluster.storage.lineage import rebuilt_lineage
from iotdb_cluster.storage.types import ExpectedShard, FileInfo, Position, ShardId

logger = logging.getLogger(__name__)


class Spill(NamedTuple):
    """All writes and deletions of a shard after position `state.opened`, up to `state.flushed`."""

    directory: str
    state: ManifestState

    def up_to(self, position: Position) -> Spill | None:
        """Return the spill as it was at a checkpoint's position, or None if that checkpoint does not rely on it."""
        state = self.state
        files = {number: info for number, info in state.files.items() if info.low <= position}
        if not state.opened < position <= state.flushed or any(info.high > position for info in files.values()):
            return None
        tombstones = [tombstone for tombstone in state.tombstones if tombstone.position <= position]
        return Spill(self.directory, replace(state, flushed=position, files=files, tombstones=tombstones))

    def append_to(self, files: FileSystem, directory: str, state: ManifestState) -> ManifestState:
        """Copy the files that a shard lacks into its directory, and return its state with all spilled changes.

        Raises CorruptData if a spilled file is damaged.
        """
        make_directory(files, directory)
        newer = [info for info in self.state.files.values() if info.high > state.flushed]
        infos = dict(state.files)
        for number, info in enumerate(newer, state.next_file):
            infos[number] = info._replace(name=chunk_name(number), path=f"{directory}/{chunk_name(number)}")
            _copy_file(files, info, infos[number].path)
        with disk_faults(directory):
            files.sync_directory(directory)
        tombstones = [tombstone for tombstone in self.state.tombstones if tombstone.position > state.flushed]
        next_file = state.next_file + len(newer)
        merged = ManifestState(state.opened, self.state.flushed, next_file, infos, [*state.tombstones, *tombstones])
        merged.recorded_lineage = rebuilt_lineage((state.lineage, merged.to_json()))
        return merged


def _copy_file(files: FileSystem, info: FileInfo, path: str) -> None:
    crc = 0
    with (
        open_listed_file(files, info.path) as source,
        disk_faults(path),
        closing(files.open(path, create=True)) as target,
    ):
        info.check_size(source.size())
        target.truncate(0)
        for offset in range(0, info.bytes, STEP_BYTES):
            data = source.read(offset, STEP_BYTES)
            crc = crc32c(data, crc)
            target.write(offset, data)
        target.sync()
    if crc != info.crc32c:
        raise CorruptData(f"{info.path}: does not match its checksum")


def read_manifest(files: FileSystem, directory: str) -> ManifestState | None:
    """Return the state in a directory's manifest, or None if that is missing or corrupt. Raises SystemFault."""
    try:
        with disk_faults(directory):
            return Manifest.read(directory, read_file(files, f"{directory}/{MANIFEST}"))
    except SystemFault as error:
        if not is_file_damage(error):
            raise
        logger.warning("a manifest is unusable: %s", error)
        return None


class SpillDirectory:
    """The directory with the spills of a store."""

    def __init__(self, files: FileSystem, store_directory: str) -> None:
        self.path = f"{store_directory}.spilled"
        self._files = files
        self._last_number = 0

    def load(self, expected: Mapping[ShardId, ExpectedShard]) -> tuple[dict[ShardId, Spill], list[str]]:
        """Return the spills that a checkpoint relies on, and the paths of all spills. Raises SystemFault."""
        with disk_faults(self.path):
            names = sorted(self._files.list(self.path)) if self._files.exists(self.path) else []
        usable: list[tuple[ShardId, Spill]] = []
        paths = []
        for shard_id, number in filter(None, map(parse_shard_name, names)):
            paths.append(path := f"{self.path}/{shard_name(shard_id, number)}")
            generation, serial = divmod(number, 1 << GENERATION_SHIFT)
            self._last_number = max(self._last_number, serial)
            listed = expected.get(shard_id)
            if listed is None or (key_bucket(shard_id.shard_key) and generation != listed.generation):
                continue
            state = read_manifest(self._files, path)
            if state is not None and (spill := Spill(path, state).up_to(listed.flushed)) is not None:
                usable.append((shard_id, spill))
        # A crash can leave several spills of a shard. The one that begins earliest is kept.
        return dict(sorted(usable, key=lambda item: item[1].state.opened, reverse=True)), paths

    def new_spill(self, shard_id: ShardId, generation: int, position: Position) -> Spill:
        """Return an empty spill for the changes after a position. Its first flush creates the directory."""
        self._last_number += 1
        name = shard_name(shard_id, (generation << GENERATION_SHIFT) + self._last_number)
        return Spill(f"{self.path}/{name}", ManifestState(opened=position, flushed=position))
