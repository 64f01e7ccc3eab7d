"""The files and shards that a store no longer lists, and their removal once nothing reads them."""

from __future__ import annotations

import posixpath
import threading
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from functools import partial
from typing import NamedTuple

from iotdb_cluster.common.errors import SystemFault
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage.disk.durable import disk_faults
from iotdb_cluster.storage.disk.manifest import Manifest, ManifestState
from iotdb_cluster.storage.sections import SectionKey, section_of
from iotdb_cluster.storage.shards.packed import PackedShard
from iotdb_cluster.storage.shards.shard import Shard
from iotdb_cluster.storage.shards.table import AnyShard, Section
from iotdb_cluster.storage.shared.files import SharedFiles
from iotdb_cluster.storage.shared.parts import FilePart, ShardFile
from iotdb_cluster.storage.types import ShardId


class _Unlisted(NamedTuple):
    """A dropped shard, or a `file` that a shard no longer has."""

    id: ShardId
    shard: AnyShard
    file: ShardFile | None = None


class _PackedPin:
    """A claim on the files of the packed shards among `sections`. It outlasts their unpacking, compaction and drop."""

    __slots__ = ("key", "sections", "withheld")

    def __init__(self, key: SectionKey | None, sections: Mapping[SectionKey, Section]) -> None:
        self.key = key  # of its only section; None if it has several
        self.sections = sections
        self.withheld: list[_Unlisted] = []


class Garbage:
    """What a store has to remove from its directory. All methods may be called on any thread.

    `corrupt` has the store's corrupt shards, and `spills` is the directory of their spills.
    """

    def __init__(
        self, files: FileSystem, directory: str, shared: SharedFiles, corrupt: Collection[ShardId], spills: str
    ) -> None:
        self.leftovers: list[str] = []  # unused files and directories that may belong to a corrupt shard
        self._files = files
        self._directory = directory
        self._shared = shared
        self._corrupt = corrupt
        self._parents_of_directories: Container[str] = (directory, spills)
        self._lock = threading.Lock()  # guards the lists and pins
        self._drop_lock = threading.Lock()
        self._paths: list[str] = []
        self._never_listed: list[ShardFile] = []
        self._unlisted: list[_Unlisted] = []
        self._dropped: list[_Unlisted] = []  # dropped shards whose manifest still exists
        self._pins: dict[SectionKey | None, dict[_PackedPin, None]] = {}  # ordered sets

    # --- what becomes garbage -----------------------------------------------------------------------------------------

    def add_shard(self, shard_id: ShardId, shard: AnyShard) -> None:
        with self._lock:
            self._dropped.append(_Unlisted(shard_id, shard))

    def add_file(self, shard: Shard, file: ShardFile) -> None:
        """Add a file that a shard has had, and that no reader of an unpacked shard pins."""
        with self._lock:
            self._unlisted.append(_Unlisted(shard.id, shard, file))

    def add_never_listed(self, file: ShardFile) -> None:
        with self._lock:
            self._never_listed.append(file)

    def add_path(self, path: str) -> None:
        with self._lock:
            self._paths.append(path)

    # --- pins ---------------------------------------------------------------------------------------------------------

    def pin(self, sections: Mapping[SectionKey, Section]) -> Callable[[], None]:
        """Keep the files of packed shards that are in the store now, until the result is called.

        Call this on the event loop. A section need not be complete.
        """
        key = next(iter(sections)) if len(sections) == 1 else None
        pin = _PackedPin(key, sections)
        with self._lock:
            self._pins.setdefault(key, {})[pin] = None
        return partial(self._unpin, pin)

    def _unpin(self, pin: _PackedPin) -> None:
        with self._lock:
            pins = self._pins[pin.key]
            del pins[pin]
            if not pins:
                del self._pins[pin.key]
            self._unlisted += pin.withheld

    def _is_withheld(self, item: _Unlisted) -> bool:
        """Hand an item to a pin that needs it, which returns it when it ends. The caller holds the lock."""
        key = section_of(item.id)
        for pin in (*self._pins.get(key, ()), *self._pins.get(None, ())):
            for shard in pin.sections.get(key, ()):
                if isinstance(shard, PackedShard) and self._needs(shard, item):
                    pin.withheld.append(item)
                    return True
        return False

    def _needs(self, packed: PackedShard, item: _Unlisted) -> bool:
        if packed.instance_id != item.shard.instance_id:
            return False
        infos = packed.decode(self._directory).state.files.values()
        return item.file is None or item.file.info.path in {info.path for info in infos}

    @staticmethod
    def _is_used(item: _Unlisted) -> bool:
        return item.file is None and isinstance(item.shard, Shard) and bool(item.shard.job_count or item.shard.readers)

    @property
    def is_in_use(self) -> bool:
        """Whether a job or reader uses a dropped shard, or a packed one is pinned."""
        with self._lock:
            return bool(self._pins) or any(map(self._is_used, (*self._unlisted, *self._dropped)))

    @property
    def is_waiting(self) -> bool:
        """Whether `collect` has work."""
        with self._lock:
            has_leftovers = self.leftovers and not self._corrupt
            has_unused = not all(map(self._is_used, self._unlisted))
            return bool(has_unused or has_leftovers or self._dropped or self._never_listed or self._paths)

    # --- drops --------------------------------------------------------------------------------------------------------

    def persist_drops(self) -> None:
        """Make all shard drops durable. Concurrent calls wait for each other. Raises SystemFault."""
        with self._drop_lock:
            self._persist_drops()

    def _persist_drops(self) -> None:
        with self._lock:
            dropped, self._dropped = self._dropped, []
        names = [posixpath.basename(self._directory_of(item.shard)) for item in dropped]
        try:
            self._shared.forget(names)
        except SystemFault:
            # The other shards need no write, so they can go even if the disk is full.
            is_recorded = list(map(self._shared.has_entry, names))
            with self._lock:
                self._dropped[:0] = [item for item, waits in zip(dropped, is_recorded, strict=True) if waits]
            self._remove_manifests([item for item, waits in zip(dropped, is_recorded, strict=True) if not waits])
            raise
        self._remove_manifests(dropped)

    def _directory_of(self, shard: AnyShard) -> str:
        return shard.directory if isinstance(shard, Shard) else shard.decode(self._directory).directory

    def remove_manifest(self, shard: AnyShard) -> None:
        if isinstance(shard, PackedShard):
            Manifest(self._files, self._directory_of(shard), ManifestState()).remove()
            return
        with shard.lock:
            shard.own_manifest(self._files).remove()

    def _remove_manifests(self, dropped: list[_Unlisted]) -> None:
        while dropped:
            try:
                self.remove_manifest(dropped[-1].shard)
            except SystemFault:
                with self._lock:
                    self._dropped[:0] = dropped
                raise
            with self._lock:
                self._unlisted.append(dropped.pop())

    # --- removal ------------------------------------------------------------------------------------------------------

    def collect(self) -> int:
        """Remove obsolete files and directories, and return their number. Raises SystemFault."""
        try:
            self.persist_drops()
        finally:  # on a full disk, this frees the space that the next `persist_drops` needs
            removed = self._remove_unused()
        return removed + self.remove_leftovers()

    def close(self) -> None:
        """Close the files that are not removed yet. The next start removes them."""
        with self._lock:
            withheld = [item for pins in self._pins.values() for pin in pins for item in pin.withheld]
            items = [*self._unlisted, *self._dropped, *withheld]
            files = [*self._never_listed, *(item.file for item in items if item.file is not None)]
        files += [
            file for item in items if item.file is None and isinstance(item.shard, Shard) for file in item.shard.files
        ]
        for file in files:
            if not isinstance(file, FilePart):  # the pool closes shared files
                file.close()

    def remove_leftovers(self) -> int:
        """Remove what the start found unused, unless a shard is corrupt: that may be the only copy of its points."""
        if self._corrupt:
            return 0
        with self._lock:
            paths, self.leftovers = self.leftovers, []
        for path in paths:
            is_directory = posixpath.dirname(path) in self._parents_of_directories
            self._remove([path], self._files.remove_tree if is_directory else self._files.remove)
        return len(paths)

    def _take_unused(self) -> list[_Unlisted]:
        """Return the unlisted files and shards that nothing reads. The lock is taken for each, as they can be many."""
        with self._lock:
            items, self._unlisted = self._unlisted, []
        unused = []
        for item in items:
            with self._lock:
                if self._is_used(item):
                    self._unlisted.append(item)
                elif not self._is_withheld(item):
                    unused.append(item)
        return unused

    def _remove_unused(self) -> int:
        with self._lock:
            paths, self._paths = self._paths, []
            files, self._never_listed = self._never_listed, []
        unused = self._take_unused()
        files += [item.file for item in unused if item.file is not None]
        shards = [item.shard for item in unused if item.file is None]

        unused_shared = [path for file in files for path in self._close(file)]
        unused_shared += [path for shard in shards for path in self._close_files_of(shard)]
        # A shard that could not be loaded may have a part in such a file, but does not count as a user.
        with self._lock:
            (self.leftovers if self._corrupt else paths).extend(unused_shared)

        paths += [file.info.path for file in files if not isinstance(file, FilePart)]
        self._remove(paths, self._files.remove)
        spills = [shard.spill.directory for shard in shards if isinstance(shard, Shard) and shard.spill is not None]
        self._remove([*map(self._directory_of, shards), *spills], self._files.remove_tree)
        return len(paths) + len(shards)

    def _close(self, file: ShardFile) -> list[str]:
        """Close a file that is garbage. Return the path of its shared file, if it was the last part of one."""
        if isinstance(file, FilePart):
            self._shared.close_part(file)
            return self._shared.release_part(file.info)
        file.close()
        self._shared.pool.forget(file.info.path)
        return []

    def _close_files_of(self, shard: AnyShard) -> list[str]:
        if isinstance(shard, Shard):
            return [path for file in shard.files for path in self._close(file)]
        infos = shard.decode(self._directory).state.files.values()
        return [path for info in infos if info.part_of is not None for path in self._shared.release_part(info)]

    def _remove(self, paths: Iterable[str], remove: Callable[[str], None]) -> None:
        for path in paths:
            with disk_faults(path):
                if self._files.exists(path):
                    remove(path)
