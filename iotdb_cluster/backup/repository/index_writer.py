"""Writes the index of a new snapshot, section by section."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise

import msgspec
from msgspec import structs

from iotdb_cluster.backup.archive import ArchivedFile, ArchivedShard, ArchiveIndex
from iotdb_cluster.backup.repository.base_snapshot import BaseSnapshot
from iotdb_cluster.backup.repository.comparison import SectionPlan
from iotdb_cluster.backup.repository.index import IndexObject, Inventory, SectionEntry, SharedUse, encode_shards
from iotdb_cluster.backup.repository.layout import Repository
from iotdb_cluster.backup.repository.reuse import ShardMatch
from iotdb_cluster.storage.sections import SectionKey


class IndexWriter:
    """Writes the index of one group. The methods block, and may run concurrently for different sections."""

    def __init__(self, repository: Repository, base: BaseSnapshot, generation: int) -> None:
        self._repository = repository
        self._base = base
        self._generation = generation
        self._entries: dict[SectionKey, SectionEntry] = {}
        self.inventories: list[bytes] = []  # of all files of the group, including the index
        self.added_sizes: list[int] = []

    def keep_section(self, entry: SectionEntry) -> None:
        self._entries[entry.key] = entry
        self.inventories += [entry.inventory, Inventory.encode([entry.file])]

    def add_section(self, plan: SectionPlan, matches: Sequence[ShardMatch], stored: Mapping[str, ArchivedFile]) -> None:
        """Add a section that was compared. `stored` has the files of its shards without a substitute, by path."""
        shards: list[ArchivedShard] = []
        uses: list[SharedUse] = []
        without_overwrites = []
        for match in matches:
            copy = match.substitute or match.pinned
            shard = copy.shard
            if match.substitute is None:
                files = {path: match.same_files.get(path) or stored[path] for path in shard.files}
                shard = structs.replace(shard, files=files)
            shards.append(shard)
            uses += SharedUse.of(shard, copy.shared_bytes, is_replaceable=match.substitute is not None)
            if copy.is_without_overwrites:
                without_overwrites.append(shard.id)

        section = IndexObject(shards=encode_shards(shards), without_overwrites=without_overwrites)
        inventory = Inventory.encode(file for shard in shards for file in shard.files.values())
        file = self._put(section, [name for old in self._base.sections(plan.key) for name in old.file.parts])
        steps = tuple(b - a for a, b in pairwise([0, *(shard.id.shard_key for shard in shards)]))
        self.keep_section(SectionEntry(plan.key, plan.digest, file, steps, inventory, SharedUse.encode(uses)))

    def finish(self, head: ArchiveIndex) -> ArchivedFile:
        """Store the catalogs and the root, and return the root. `head` has everything except the shards."""
        root = IndexObject(head.schemas, [], head.corrections, head.shard_maps)
        root.catalogs = self._put_catalogs()
        file = self._put(root, self._base.top_objects)
        self.inventories.append(Inventory.encode([file, *root.catalogs.values(), *root.schemas.values()]))
        return file

    def _put_catalogs(self) -> dict[int, ArchivedFile]:
        by_number: dict[int, list[SectionEntry]] = {}
        for key in sorted(self._entries):
            by_number.setdefault(key.number, []).append(self._entries[key])
        base = self._base
        return {
            number: base.unchanged_catalog(entries) or self._put(IndexObject(sections=entries), base.top_objects)
            for number, entries in sorted(by_number.items())
        }

    def _put(self, content: object, candidates: Sequence[str]) -> ArchivedFile:
        data = msgspec.msgpack.encode(content)
        file, added_bytes = self._repository.put_compressed(data, self._generation, candidates)
        self.added_sizes.append(added_bytes)
        return file
