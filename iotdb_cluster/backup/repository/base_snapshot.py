"""The earlier snapshot on which a backup builds. Only its roots and catalogs are read in advance."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.backup.archive import ArchivedFile, pack, unpack
from iotdb_cluster.backup.repository.index import IndexObject, Inventory, SectionEntry
from iotdb_cluster.backup.repository.layout import SPARES, BackupSnapshot, ObjectListing, Repository
from iotdb_cluster.backup.workers import TRANSFERS_MAX
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.storage.sections import SectionKey, section_of

logger = logging.getLogger(__name__)

SEARCHED_SECTIONS_MAX = 4 * TRANSFERS_MAX  # kept decoded for the search of equal files
_CONTENT_KEY_MASK = (1 << 64) - 1


class StoredSection(NamedTuple):
    """A section of the base snapshot. It is the object `file`, or was `packed` from an index that has all shards."""

    key: SectionKey
    inventory: bytes
    file: ArchivedFile = ArchivedFile(0, 0)
    packed: bytes = b""


class BaseSnapshot:
    """The reusable content of an earlier snapshot. The constructor and all methods block.

    `ancestors` are the snapshots that the cluster's own meta state records, and so belong to its history. Digests and
    fingerprints are valid only within one history: a copied or rolled back cluster can reach the same position with
    other data. Without that guarantee, only objects with the same SHA-256 are shared.
    """

    def __init__(
        self,
        repository: Repository,
        snapshots: Sequence[BackupSnapshot],
        cluster_id: str,
        ancestors: Collection[str],
        last_loss: int,
    ) -> None:
        self.next_sequence = snapshots[-1].sequence + 1 if snapshots else 1
        self.last_loss = last_loss
        self.is_same_history = False
        self.sources: dict[int, int] = {}  # see `BackupSnapshot`; empty for another history
        self.top_objects: list[str] = []  # of the meta state, the roots and the catalogs
        self.unreadable: set[ArchivedFile] = set()  # parts of the index that have turned out to be corrupt
        self.listing = ObjectListing(repository)
        self._repository = repository
        self._spares = set(repository.store.names(SPARES))
        self._schemas: dict[tuple[int, int], ArchivedFile] = {}  # by size and checksum
        self._catalogs: dict[tuple[SectionEntry, ...], ArchivedFile] = {}
        self._entries: dict[tuple[SectionKey, bytes], SectionEntry] = {}  # by key and digest
        self._sections: dict[SectionKey, list[StoredSection]] = {}  # one for each group
        if snapshots:
            base = max(reversed(snapshots), key=lambda old: (old.id in ancestors, old.cluster_id == cluster_id))
            self.is_same_history = base.id in ancestors and base.last_loss == last_loss
            self.sources = base.sources if self.is_same_history else {}
            self._load(base)
        self._finder = _FileFinder(self, [section for sections in self._sections.values() for section in sections])

    def _load(self, base: BackupSnapshot) -> None:
        self.top_objects = base.root_objects
        for root in map(self._read, base.indexes):
            self._schemas.update(((file.size, file.crc32c), file) for file in root.schemas.values())
            self._divide(root)
            for file in root.catalogs.values():
                entries = self._read(file).sections
                self.top_objects += file.parts
                self._catalogs[tuple(entries)] = file
                for entry in entries:
                    self._entries[entry.key, entry.digest] = entry
                    self._add(StoredSection(entry.key, entry.inventory, entry.file))

    def _divide(self, root: IndexObject) -> None:
        """Add the shards of a root that was written below cluster level 11."""
        sections: dict[SectionKey, IndexObject] = {}
        without_overwrites = set(root.without_overwrites)
        for encoded, shard in zip(root.shards, root.decoded_shards(), strict=True):
            shard_id = shard.id
            section = sections.setdefault(section_of(shard_id), IndexObject())
            section.shards.append(encoded)
            if shard_id in without_overwrites:
                section.without_overwrites.append(shard_id)
        for key, section in sections.items():
            self._add(StoredSection(key, Inventory.encode(section.data_files()), packed=pack(section)))

    def _add(self, section: StoredSection) -> None:
        self._sections.setdefault(section.key, []).append(section)

    def _read(self, file: ArchivedFile) -> IndexObject:
        """Read a part of the index. A corrupt one counts as empty, and is marked so that it is written again."""
        try:
            return self._repository.index_object(file)
        except CorruptData as error:
            logger.warning("a part of the previous snapshot's index cannot be reused: %s", error)
            self._repository.mark_corrupt(file.parts)
            self.unreadable.add(file)
            return IndexObject()

    def read_section(self, section: StoredSection) -> IndexObject:
        return unpack(section.packed, IndexObject) if section.packed else self._read(section.file)

    def sections(self, key: SectionKey) -> Sequence[StoredSection]:
        """Return the sections of all groups that have a key, because shards move between groups."""
        return self._sections.get(key, ())

    def unchanged_section(self, key: SectionKey, digest: bytes) -> SectionEntry | None:
        """Return the entry that stands for a pinned section, unless any of its objects is visibly damaged."""
        entry = self._entries.get((key, digest)) if self.is_same_history else None
        if entry and self._is_reusable(entry.file) and self.listing.are_usable(Inventory(entry.inventory)):
            return entry
        return None

    def unchanged_catalog(self, entries: Iterable[SectionEntry]) -> ArchivedFile | None:
        file = self._catalogs.get(tuple(entries))
        return file if file and self._is_reusable(file) else None

    def _is_reusable(self, index_file: ArchivedFile) -> bool:
        return self.listing.is_usable(index_file) and self._spares.issuperset(index_file.parts)

    def has_candidates(self, size: int, crc: int) -> bool:
        """Return whether the snapshot probably has a file with this size and checksum, without reading anything."""
        return (size, crc) in self._schemas or self._finder.section_with(size, crc) is not None

    def candidates(self, size: int, crc: int) -> tuple[str, ...]:
        """Return the objects of a file that is probably equal. Their SHA-256 decides."""
        similar = self._schemas.get((size, crc)) or self._finder.find(size, crc)
        return () if similar is None else similar.parts


class _FileFinder:
    """Finds a chunk file of a snapshot by its size and checksum, reading only a section whose inventory has it."""

    def __init__(self, base: BaseSnapshot, sections: Sequence[StoredSection]) -> None:
        self._base = base
        self._sections = sections
        self._files = Cache[int, dict[tuple[int, int], ArchivedFile]](
            "backup_sections", entries_max=SEARCHED_SECTIONS_MAX
        )
        inventory = Inventory(b"".join(section.inventory for section in sections))
        keys = inventory.sizes.astype(np.uint64) << np.uint64(32) | inventory.checksums
        ends = np.cumsum([Inventory.object_count(section.inventory) for section in sections])
        order = keys.argsort(kind="stable")
        self._keys = keys[order]
        self._positions = ends.searchsorted(inventory.starts[order], side="right")  # in `sections`

    def section_with(self, size: int, crc: int) -> int | None:
        key = np.uint64((size << 32 | crc) & _CONTENT_KEY_MASK)
        row = int(self._keys.searchsorted(key))
        return int(self._positions[row]) if key in self._keys[row : row + 1] else None

    def find(self, size: int, crc: int) -> ArchivedFile | None:
        if (position := self.section_with(size, crc)) is None:
            return None
        if (files := self._files.get(position)) is None:
            section = self._base.read_section(self._sections[position])
            files = {(file.size, file.crc32c): file for file in section.data_files()}
            self._files.put(position, files)
        return files.get((size, crc))
