"""The manifest of a shard: which files and tombstones it consists of.

The first record of the file (`record_file`) is the whole state, later ones change it.
"""

from __future__ import annotations

import json
import struct
from dataclasses import dataclass, field
from typing import Any

from iotdb_cluster.common.errors import CorruptData, SystemFault
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage.disk.durable import disk_faults
from iotdb_cluster.storage.disk.filenames import MANIFEST, chunk_name, shared_path
from iotdb_cluster.storage.disk.record_file import RecordExtent, RecordFile, checkpoint_file_bytes, replay
from iotdb_cluster.storage.lineage import initial_lineage
from iotdb_cluster.storage.tombstones import Tombstone
from iotdb_cluster.storage.types import FileInfo, Position

VERSION = 2  # 2: files have their first and last time
HEADER = struct.pack("<8sHxx", b"ITSMANIF", VERSION)


@dataclass(slots=True)
class ManifestState:
    """The content of a shard's manifest: its positions, its files by number, and its tombstones.

    `before_move` is the shard's `last_change` in the group from which it was moved, if that was recorded.
    """

    opened: Position = (0, 0)
    flushed: Position = (0, 0)
    next_file: int = 1
    files: dict[int, FileInfo] = field(default_factory=dict)
    tombstones: list[Tombstone] = field(default_factory=list)
    before_move: Position | None = None
    recorded_lineage: int | None = None  # releases up to 0.6 ignore it, and omit it from the records that they write

    @property
    def last_change(self) -> Position:
        """The position as of which the shard has its flushed content. Unlike `flushed`, it is kept by a slot move."""
        return self.before_move if self.before_move and self.flushed == self.opened else self.flushed

    @property
    def has_only_parts(self) -> bool:
        """Whether the shard has files, and all of them are parts of shared files."""
        return bool(self.files) and all(info.part_of for info in self.files.values())

    @property
    def lineage(self) -> int:
        """The checksum of the positions of the flushed changes."""
        return initial_lineage(self.last_change) if self.recorded_lineage is None else self.recorded_lineage

    def to_json(self) -> dict[str, Any]:
        return {
            "kind": "state",
            "opened": list(self.opened),
            "flushed": list(self.flushed),
            "meta": {},  # required by the format, and always empty
            "next_file": self.next_file,
            "files": [_file_to_json(number, info) for number, info in self.files.items()],
            "tombstones": [tombstone.to_json() for tombstone in self.tombstones],
            **({} if self.last_change == self.flushed else {"before_move": list(self.last_change)}),
            **({} if self.recorded_lineage is None else {"lineage": self.recorded_lineage}),
        }

    def apply(self, record: dict[str, Any], directory: str) -> None:
        """Apply one manifest record to the state."""
        if record["kind"] not in ("state", "edit"):
            raise CorruptData(f"{directory}: a manifest record has the unknown kind {record['kind']!r}")
        self.opened = (record["opened"][0], record["opened"][1])
        self.flushed = (record["flushed"][0], record["flushed"][1])
        self.before_move = (position[0], position[1]) if (position := record.get("before_move")) else None
        self.recorded_lineage = record.get("lineage")
        self.next_file = record["next_file"]
        for number in record.get("removed", ()):
            del self.files[number]
        for entry in record["files"]:
            number, info = _file_from_json(entry, directory)
            self.files[number] = info
        self.tombstones = [Tombstone.from_json(value) for value in record["tombstones"]]


def _file_to_json(number: int, info: FileInfo) -> list[Any]:
    times = (info.first_time, info.last_time)
    return [number, info.bytes, info.crc32c, *info.low, *info.high, *info.folded, *times, *(info.part_of or ())]


def _file_from_json(entry: list[int], directory: str) -> tuple[int, FileInfo]:
    number, size, crc, *pairs = entry
    name = chunk_name(number)
    low, high, folded, (first, last), *shared = ((pairs[index], pairs[index + 1]) for index in range(0, len(pairs), 2))
    part_of = shared[0] if shared else None
    path = f"{directory}/{name}" if part_of is None else shared_path(directory, part_of[0])
    return number, FileInfo(name, path, size, crc, low, high, folded, first, last, part_of)


def _payload(record: dict[str, Any]) -> bytes:
    return json.dumps(record, sort_keys=True, separators=(",", ":")).encode()


def manifest_bytes(state: ManifestState) -> bytes:
    """Serialize a complete manifest file that contains only this state."""
    return checkpoint_file_bytes(HEADER, _payload(state.to_json()))


class Manifest:
    """The manifest file of a shard. The caller must ensure that only one thread changes it at a time."""

    def __init__(self, files: FileSystem, directory: str, state: ManifestState) -> None:
        self.state = state
        self._files = files
        self.directory = directory
        self._records = RecordFile(files, f"{directory}/{MANIFEST}", HEADER)

    @classmethod
    def create(cls, files: FileSystem, directory: str, state: ManifestState) -> Manifest:
        """Create a manifest durably in an existing directory."""
        manifest = cls(files, directory, state)
        manifest.rewrite()
        return manifest

    @classmethod
    def open(cls, files: FileSystem, directory: str) -> Manifest:
        """Load a manifest and truncate any torn tail. Raises CorruptData if it is corrupt."""
        manifest = cls(files, directory, ManifestState())
        manifest._records.load(lambda record: manifest.state.apply(record, directory))
        if manifest._records.is_long:
            manifest.rewrite()
        return manifest

    @classmethod
    def resume(cls, files: FileSystem, directory: str, state: ManifestState, extent: RecordExtent) -> Manifest:
        """Open a manifest without reading it, given the state and `extent` of its previous object."""
        manifest = cls(files, directory, state)
        manifest._records.resume(extent)
        return manifest

    @property
    def extent(self) -> RecordExtent | None:
        return self._records.extent

    @staticmethod
    def read(directory: str, data: bytes) -> ManifestState:
        """Parse the bytes of a manifest, resolving its files against `directory`. Raises CorruptData."""
        state = ManifestState()
        replay(f"{directory}/{MANIFEST}", HEADER, data, lambda record: state.apply(record, directory))
        return state

    def edit(self, state: ManifestState, removed: list[int], added: list[int]) -> None:
        """Record a new state durably. `removed` and `added` are the numbers of the files that have changed."""
        if self._records.needs_rewrite:
            self.state, before = state, self.state
            try:
                self.rewrite()
            except SystemFault:
                self.state = before
                raise
            return
        record = state.to_json()
        record["kind"] = "edit"
        record["removed"] = removed
        record["files"] = [_file_to_json(number, state.files[number]) for number in added]
        self._records.append(_payload(record))
        self.state = state

    @property
    def has_edits(self) -> bool:
        """Whether a `rewrite` would make the file quicker to load."""
        return self._records.has_appended

    def verify(self) -> int:
        """Check the file on disk, and return its size. Raises CorruptData or SystemFault."""
        return self._records.verify()

    def rewrite(self) -> None:
        """Durably replace the file with one that has only the current state."""
        self._records.rewrite(_payload(self.state.to_json()))

    def remove(self) -> None:
        """Delete the manifest file durably."""
        self.close()
        with disk_faults(self._records.path):
            if self._files.exists(self._records.path):
                self._files.remove(self._records.path)
            if self._files.exists(self.directory):  # an earlier attempt may have failed after the removal
                self._files.sync_directory(self.directory)

    def close(self) -> None:
        self._records.close()
