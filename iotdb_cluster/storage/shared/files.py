"""The shared files of a store, and the manifest of the units that have nothing else on disk.

A unit of thin data needs no directory: the manifest beside the shared files has its state. It gets a directory and a
manifest of its own, which counts from then on, with the first file of its own.
"""

from __future__ import annotations

import logging
import struct
import threading
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from iotdb_cluster.common.errors import CorruptData, SystemFault
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage.caches import Cache
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.durable import disk_faults, make_directory, open_file
from iotdb_cluster.storage.filenames import DAMAGED, MANIFEST, MANIFEST_COPY, SHARED, chunk_name, parse_chunk_name
from iotdb_cluster.storage.manifest import ManifestState
from iotdb_cluster.storage.shared.mirrored_records import TwinRecords
from iotdb_cluster.storage.shared.parts import FilePart, SharedFile
from iotdb_cluster.storage.types import FileInfo

logger = logging.getLogger(__name__)

VERSION = 1
HEADER = struct.pack("<8sHxx", b"ITSHARED", VERSION)
_NOWHERE = (0, 0)


class SharedFiles:
    """From any thread. Who calls `publish` holds `publishing`, taken before the lock of any unit."""

    def __init__(self, files: FileSystem, store: str, cache: Cache) -> None:
        self.directory = f"{store}/{SHARED}"
        self.publishing = threading.Lock()
        self.damage = ""  # why the manifest cannot be read; units without a directory are unknown then
        self.states: dict[str, ManifestState] = {}  # by the names of the units' directories, which need not exist
        self._recorded: set[str] = set()  # units of which the manifest on disk has a state, outdated or not
        self._files = files
        self._cache = cache
        paths = f"{self.directory}/{MANIFEST}", f"{self.directory}/{MANIFEST_COPY}"
        self._records = TwinRecords(files, paths, HEADER)
        self._lock = threading.Lock()  # guards what follows
        self._shared: dict[int, SharedFile] = {}
        self._next = 1
        self._shrunk = False

    @classmethod
    def open(cls, files: FileSystem, store: str, cache: Cache) -> SharedFiles:
        """What there is; SystemFault where the directory cannot be read. See `damage`."""
        found = cls(files, store, cache)
        with disk_faults(found.directory):
            if not files.exists(found.directory):
                return found
            numbers = [parse_chunk_name(name) or 0 for name in files.list(found.directory)]
            has_manifest = bool(found._records.existing())
        found._next = max(numbers, default=0) + 1
        if has_manifest:
            try:
                found._records.load(found._apply)
            except SystemFault as error:
                found.damage = str(error)
                found.states.clear()
            else:
                found._mend()
        return found

    def _mend(self) -> None:
        """Have two whole manifests, before the other one is damaged, too."""
        if self._records.is_due:
            try:
                self.publish({})
            except SystemFault as error:
                logger.warning("there is only one intact manifest until the next flush: %s", error)

    def set_damage_aside(self) -> None:
        """Begin a new manifest: it is durable elsewhere which units were lost with the damaged one."""
        with disk_faults(self.directory):
            first, *others = self._records.existing()
            for path in others:
                self._files.remove(path)
            self._files.rename(first, f"{self.directory}/{DAMAGED}")
            self._files.sync_directory(self.directory)
        self.damage = ""

    def _apply(self, record: dict[str, Any]) -> None:
        for name, change in record["units"].items():
            if change is None:
                self.states.pop(name, None)
                self._recorded.discard(name)
            else:
                state = ManifestState()
                state.apply(change, f"{self.directory[: -len(SHARED)]}{name}")
                self.states[name] = state
                self._recorded.add(name)

    # --- the manifest -------------------------------------------------------------------------------------------------

    def publish(self, changes: Mapping[str, ManifestState | None]) -> None:
        """Make durable what units consist of, or that they are gone (None). SystemFault: then nothing has changed."""
        states = {**self.states, **changes}
        if self._records.is_due:
            make_directory(self._files, self.directory)
            kept = {name: state for name, state in states.items() if state is not None}
            self._records.rewrite(_record("state", kept))
            self._recorded = set(kept)
        else:
            self._records.append(_record("edit", changes))
            self._recorded.update(changes)
        for name, state in changes.items():
            if state is None:
                self.states.pop(name, None)
                self._recorded.discard(name)
            else:
                self.states[name] = state

    def supersede(self, name: str) -> None:
        """The unit has a manifest of its own by now: what stands here does not count any more."""
        self.states.pop(name, None)

    def records(self, name: str) -> bool:
        """Whether forgetting this unit needs a write to the manifest."""
        return name in self._recorded

    def forget(self, names: Iterable[str]) -> None:
        """Units that are gone, durably on return: before their own manifests go, or what stands here would count."""
        with self.publishing:
            gone = self._recorded.intersection(names)
            if gone:
                self.publish(dict.fromkeys(gone))

    # --- the files ----------------------------------------------------------------------------------------------------

    def new_file(self) -> tuple[int, str]:
        """(number, path) of one that never was; its directory is there."""
        make_directory(self._files, self.directory)
        with self._lock:
            number, self._next = self._next, self._next + 1
        return number, f"{self.directory}/{chunk_name(number)}"

    def part(self, info: FileInfo) -> FilePart:
        """What a unit has in a shared file. SystemFault where the file is missing, or has another size."""
        number, size = info.part_of or (0, 0)
        with self._lock:
            shared = self._shared.get(number)
            if shared is None:
                whole = FileInfo(chunk_name(number), info.path, size, info.crc32c, _NOWHERE, _NOWHERE, _NOWHERE, 0, 0)
                with open_file(self._files, info.path) as file:
                    whole.check_size(file.size())
                shared = self._shared[number] = SharedFile(ChunkFile(self._files, whole, self._cache))
            elif shared.file.info.bytes != size:
                raise CorruptData(f"{info.path}: two manifests disagree on its size")
            shared.users += 1
            shared.live_bytes += info.bytes
            shared.add(info)
        return FilePart(shared, info)

    def let_go(self, part: FilePart) -> list[str]:
        """Nobody needs a part any more: the file, if it was the last one, is to be removed."""
        with self._lock:
            part.shared.live_bytes -= part.info.bytes
            self._shrunk |= part.shared.is_mostly_dead
            part.shared.users -= 1
            if part.shared.users:
                return []
            number, _ = part.info.part_of or (0, 0)
            del self._shared[number]
        part.shared.file.close()
        return [part.shared.file.info.path]

    def take_shrunk(self) -> bool:
        """Return whether a file has become mostly dead since the last call."""
        with self._lock:
            shrunk, self._shrunk = self._shrunk, False
        return shrunk

    def sweep(self, all_whole: bool) -> None:
        """At the start, when all units are open: remove the files of which no unit has a part.

        They stay while units are damaged, if the manifest was: nobody else may have what is in them.
        """
        with disk_faults(self.directory):
            if self._files.exists(self.directory):
                if not all_whole and (self.damage or self._files.exists(f"{self.directory}/{DAMAGED}")):
                    return
                for name in self._files.list(self.directory):
                    if name not in (MANIFEST, MANIFEST_COPY) and parse_chunk_name(name) not in self._shared:
                        self._files.remove(f"{self.directory}/{name}")

    def close(self) -> None:
        self._records.close()
        with self._lock:
            for shared in self._shared.values():
                shared.file.close()


def _record(kind: str, units: Mapping[str, ManifestState | None]) -> bytes:
    """Unit by unit, so that no other thread has to wait for thousands of them."""
    texts = (
        b'"%b":%b' % (name.encode(), b"null" if state is None else msgspec.json.encode(state.to_json()))
        for name, state in units.items()
    )
    return b'{"kind":"%b","units":{%b}}' % (kind.encode(), b",".join(texts))
