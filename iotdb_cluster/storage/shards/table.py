"""The shards of a store by id. Those without work are *packed*; see docs/design/packed-shards.md."""

from __future__ import annotations

import threading
from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage.chunk.caches import FileCache
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.disk.manifest import Manifest
from iotdb_cluster.storage.sections import SECTION_BITS, SECTION_SHARDS, SectionKey, section_of
from iotdb_cluster.storage.shards.backlog import CompactionBacklog
from iotdb_cluster.storage.shards.packed import PackedShard, encode_flushed
from iotdb_cluster.storage.shards.shard import Shard
from iotdb_cluster.storage.shared.files import SharedFiles
from iotdb_cluster.storage.shared.parts import FilePart
from iotdb_cluster.storage.types import ShardId

type AnyShard = Shard | PackedShard
type Section = tuple[AnyShard | None, ...]  # by the lowest bits of the shard key
_EMPTY_SECTION: Section = (None,) * SECTION_SHARDS
_OFFSET_MASK = SECTION_SHARDS - 1


def shards_in(key: SectionKey, section: Section) -> list[tuple[ShardId, AnyShard]]:
    """Return the shards of a section with their ids, in order."""
    first_key = key.number << SECTION_BITS
    return [
        (ShardId(key.database_id, first_key + offset), shard)
        for offset, shard in enumerate(section)
        if shard is not None
    ]


def find_in(sections: Mapping[SectionKey, Section], shard_id: tuple[int, int]) -> AnyShard | None:
    database_id, shard_key = shard_id
    section = sections.get((database_id, shard_key >> SECTION_BITS))  # type: ignore[call-overload]  # an equal tuple
    return None if section is None else section[shard_key & _OFFSET_MASK]


def _packed_bytes(shard: AnyShard | None) -> int:
    return sum(file.bytes for file in shard.file_extents()) if isinstance(shard, PackedShard) else 0


def is_packable(shard: Shard) -> bool:
    """Return whether a `PackedShard` can hold all that is known about a shard. Any other state keeps it unpacked."""
    return (
        len(shard.files) == len(shard.state.files) <= 1
        and not (shard.tombstones or shard.state.tombstones)
        and not (shard.sealed or shard.is_new or shard.dropped)
        and shard.active.is_empty
        and shard.state.flushed == shard.flushed
        and shard.settled == shard.sequence
        and shard.log_generation == shard.generation
        and not (shard.job_count or shard.readers or shard.worker_holds or shard.compacting)
        and not (shard.merge or shard.abandoned or shard.delays_backup or any(shard.outdated.values()))
        and (shard.adopted_index is None if shard.manifest is None else shard.manifest.extent is not None)
    )


class ShardTable(Mapping[ShardId, Shard]):
    """The open shards of a store. Looking one up by `[]` or `get` unpacks it; `find` and `in` do not.

    Only the event loop adds, removes and packs shards. Any thread may look them up.
    """

    def __init__(self, files: FileSystem, directory: str, cache: FileCache, shared: SharedFiles) -> None:
        self.unpacked: dict[ShardId, Shard] = {}  # iterate over a copy, because a worker may add to it
        self.backlog = CompactionBacklog()
        self._files = files
        self._directory = directory
        self._cache = cache
        self._shared = shared
        self._lock = threading.Lock()  # guards changes of the sections and of `unpacked`
        self._sections: dict[SectionKey, Section] = {}  # immutable, so that a copy of the dictionary is a snapshot
        self._section_numbers: dict[int, list[int]] = {}  # sorted, by database
        self._count = 0
        self._packed_bytes = 0  # of the files of the packed shards

    # --- lookups ------------------------------------------------------------------------------------------------------

    def find(self, shard_id: ShardId) -> AnyShard | None:
        return self.unpacked.get(shard_id) or find_in(self._sections, shard_id)

    def __getitem__(self, shard_id: ShardId) -> Shard:
        if (shard := self.unpacked.get(shard_id)) is not None:
            return shard
        with self._lock:
            return self._unpacked(shard_id)

    def __contains__(self, shard_id: object) -> bool:
        return isinstance(shard_id, tuple) and find_in(self._sections, shard_id) is not None

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[ShardId]:
        """Yield the ids in ascending order. Shards that are opened or dropped meanwhile may be included or not."""
        for key in self.section_keys():
            yield from self.ids_in(key)

    def section_keys(self) -> list[SectionKey]:
        return sorted(self._sections.copy())

    def section(self, key: SectionKey) -> Section:
        return self._sections.get(key, _EMPTY_SECTION)

    def find_many(
        self, database_id: int, keys: Sequence[int]
    ) -> tuple[list[AnyShard | None], dict[SectionKey, Section]]:
        """Return shards of a database without unpacking them, and the sections that they are in."""
        numbers = [key >> SECTION_BITS for key in keys]
        by_number = {number: self.section(SectionKey(database_id, number)) for number in dict.fromkeys(numbers)}
        shards = [by_number[number][key & _OFFSET_MASK] for number, key in zip(numbers, keys, strict=True)]
        return shards, {SectionKey(database_id, number): section for number, section in by_number.items()}

    def snapshot(self) -> tuple[dict[SectionKey, Section], list[Shard]]:
        """Return all sections as they are now, and the unpacked shards among them, which keep changing."""
        with self._lock:
            return self._sections.copy(), list(self.unpacked.values())

    def ids_in(self, key: SectionKey) -> list[ShardId]:
        return [shard_id for shard_id, _ in shards_in(key, self.section(key))]

    def file_bytes(self) -> int:
        with self._lock:
            return self._packed_bytes + sum(
                [file.info.bytes for shard in self.unpacked.values() for file in shard.files]
            )

    def database_ids(self) -> list[int]:
        return list(self._section_numbers)

    def ids_of(self, database_id: int, first: int = INT64_MIN, last: int = INT64_MAX) -> list[ShardId]:
        """Return the ids of a database's shards in a range of time partitions, by ascending partition."""
        ids = [
            shard_id
            for number in self._section_numbers.get(database_id, ())
            if first - SECTION_SHARDS < key_partition(number << SECTION_BITS) <= last
            for shard_id in self.ids_in(SectionKey(database_id, number))
            if first <= key_partition(shard_id.shard_key) <= last
        ]
        return sorted(ids, key=lambda shard_id: key_partition(shard_id.shard_key))

    @contextmanager
    def held(self, shard_id: ShardId) -> Iterator[Shard | None]:
        """Keep a shard unpacked while a worker uses it without a job. The result is None if it is not open."""
        with self._lock:
            shard = self._unpacked(shard_id) if shard_id in self else None
            if shard is not None:
                shard.worker_holds += 1
        try:
            yield shard
        finally:
            if shard is not None:
                with self._lock:
                    shard.worker_holds -= 1

    # --- changes ------------------------------------------------------------------------------------------------------

    def add(self, shard: Shard) -> None:
        """Add a shard, or replace the one with its id."""
        shard.backlog = self.backlog
        with self._lock:
            self._set(shard.id, shard)

    def add_packed(self, shard: Shard) -> None:
        """Add a packable shard that nothing else refers to, in its packed form."""
        with self._lock:
            self._set(shard.id, self._packed(shard))

    def remove(self, shard_id: ShardId) -> AnyShard | None:
        """Remove a shard, and return it in its present form."""
        with self._lock:
            shard = find_in(self._sections, shard_id)
            self._set(shard_id, None)
        self.backlog.drop(shard_id)
        return shard

    def pack(self, shards: Iterable[Shard]) -> None:
        """Pack those of the shards that can be packed. Their objects must not be used afterwards."""
        with self._lock:
            for shard in filter(is_packable, shards):
                self._set(shard.id, self._packed(shard))

    def _set(self, shard_id: ShardId, shard: AnyShard | None) -> None:
        key = section_of(shard_id)
        before = self._sections.get(key, _EMPTY_SECTION)
        offset = shard_id.shard_key & _OFFSET_MASK
        section = (*before[:offset], shard, *before[offset + 1 :])
        self._count += (shard is not None) - (before[offset] is not None)
        self._packed_bytes += _packed_bytes(shard) - _packed_bytes(before[offset])
        if shard is not None or any(section):
            self._sections[key] = section
            if before is _EMPTY_SECTION:
                insort(self._section_numbers.setdefault(key.database_id, []), key.number)
        elif self._sections.pop(key, None):
            numbers = self._section_numbers[key.database_id]
            del numbers[bisect_left(numbers, key.number)]
            if not numbers:
                del self._section_numbers[key.database_id]
        if isinstance(shard, Shard):
            self.unpacked[shard_id] = shard
        else:
            self.unpacked.pop(shard_id, None)

    def _packed(self, shard: Shard) -> PackedShard:
        for file in shard.files:
            if isinstance(file, FilePart):
                self._shared.close_part(file)
            else:
                file.close()
        return PackedShard(
            record=encode_flushed(shard.id, shard.directory, shard.state),
            instance_id=shard.instance_id,
            sequence=shard.sequence,
            is_confirmed=shard.is_confirmed,
            later_position=None if shard.position == shard.flushed else shard.position,
            manifest=None if shard.manifest is None else shard.manifest.extent,
            next_file=shard.state.next_file,
            records_lineage=shard.state.recorded_lineage is not None,
            adopted_index=shard.adopted_index,
            consolidations=shard.activity.consolidations,
            was_separated=shard.activity.was_separated,
        )

    def _unpacked(self, shard_id: ShardId) -> Shard:
        """Return a shard as a `Shard`, or raise KeyError. The caller holds the lock."""
        packed = find_in(self._sections, shard_id)
        if packed is None:
            raise KeyError(shard_id)
        if isinstance(packed, Shard):
            return packed

        _, directory, state = packed.decode(self._directory)
        lineage = state.lineage if packed.records_lineage else None
        state = replace(state, next_file=packed.next_file, recorded_lineage=lineage)
        manifest = None if packed.manifest is None else Manifest.resume(self._files, directory, state, packed.manifest)
        shard = Shard(shard_id, directory, manifest, state)
        shard.files = [
            ChunkFile(self._files, info, self._cache) if info.part_of is None else self._shared.reopen_part(info)
            for info in state.files.values()
        ]

        shard.is_new = False
        shard.is_compacted = True
        shard.backlog = self.backlog
        shard.instance_id = packed.instance_id
        shard.sequence = shard.settled = packed.sequence
        shard.position = packed.position
        shard.is_confirmed = packed.is_confirmed
        shard.adopted_index = packed.adopted_index
        shard.activity.consolidations = packed.consolidations
        shard.activity.was_separated = packed.was_separated
        self._set(shard_id, shard)
        return shard

    def set_confirmed(self, shard_id: ShardId, is_confirmed: bool) -> None:
        with self._lock:  # a worker may be unpacking the shard
            if (shard := find_in(self._sections, shard_id)) is not None:
                shard.is_confirmed = is_confirmed
