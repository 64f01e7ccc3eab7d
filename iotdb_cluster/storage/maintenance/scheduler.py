"""Decides which shards of a store are compacted next, and creates their jobs. It runs on the event loop."""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Protocol

from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.common.limits import SHARED_COMPACTED_MAX, SHARED_FLUSH_BYTES
from iotdb_cluster.common.shard_keys import key_bucket, key_partition
from iotdb_cluster.storage.maintenance.compaction_policy import (
    CompactionInput,
    Conditions,
    choose_files,
    files_with_tombstones,
    is_scattered,
)
from iotdb_cluster.storage.maintenance.conversion import choose_conversion
from iotdb_cluster.storage.maintenance.deletion_check import DeletionCheck
from iotdb_cluster.storage.maintenance.file_runs import is_largely_shared, total_bytes
from iotdb_cluster.storage.maintenance.jobs import CompactionJob, JobStore
from iotdb_cluster.storage.maintenance.rewrite import SPLIT_SHARDS_MAX
from iotdb_cluster.storage.maintenance.separation_job import SeparationJob
from iotdb_cluster.storage.maintenance.shared_jobs import AnyCompactionJob, SharedCompactionJob
from iotdb_cluster.storage.maintenance.sharing import has_grown, stranded_parts
from iotdb_cluster.storage.maintenance.stranded import StrandedShards
from iotdb_cluster.storage.maintenance.survey import SURVEY_SHARDS_MAX, CompactionSurvey, SurveyTarget, unsurveyed_files
from iotdb_cluster.storage.read.reader import ShardReader
from iotdb_cluster.storage.shards.shard import Shard
from iotdb_cluster.storage.shards.table import ShardTable
from iotdb_cluster.storage.shared.parts import FilePart, ShardFile
from iotdb_cluster.storage.types import MergeRequest, ShardId

VISITED_SHARDS_MAX = 256  # shards without work that one search examines
CHECKED_SHARDS_MAX = 128  # of one check of deletions, which pins and updates them on the event loop
SETTLED_SHARDS_MAX = 16  # manifests that are rewritten between two jobs


def sharing_key(shard_id: ShardId) -> tuple[int, int]:
    """Return a shard's (database id, bucket). Only shards with equal pairs, so disjoint times, may share a file."""
    return shard_id.database_id, key_bucket(shard_id.shard_key)


def _is_separation(shard: Shard, chosen: CompactionInput) -> bool:
    """Return whether much of a compaction consists in reading a grown shard from shared files."""
    return not chosen.expired and has_grown(shard) and is_largely_shared([file.info for file in chosen.files])


def _awaits_merge(shard: Shard) -> bool:
    """Return whether a MERGE has work left in a shard. A full one also removes the dead parts that it has caused."""
    return bool(shard.merge) or any(part.shared.rewrite_from_ms == -math.inf for part in stranded_parts(shard))


class ScheduledStore(JobStore, Protocol):
    """The part of a `Store` that its scheduler uses."""

    corrupt: dict[ShardId, str]
    shared_shards_min: int

    def shards_of(self, database_id: int) -> list[ShardId]: ...
    def may_compact(self, shard: Shard) -> bool: ...
    def pin_for_job(self, shard: Shard, files: Sequence[ShardFile]) -> ShardReader: ...


class CompactionScheduler:
    """The source of a store's compactions, conversions and surveys. `shards` are the store's open shards."""

    def __init__(self, store: ScheduledStore, shards: ShardTable) -> None:
        self.backlog = shards.backlog
        self.is_search_incomplete = False  # the last `pick` left shards for the next call
        self._store_ref = weakref.ref(store)  # a cycle would keep the memtables and caches of a closed store
        self._shards = shards
        self._stranded = StrandedShards(shards, store.corrupt)
        self._visits_left = 0  # in the running search
        self._postponed_under: tuple[float, ...] = ()  # the settings under which shards were postponed

    @property
    def _store(self) -> ScheduledStore:
        store = self._store_ref()
        if store is None:
            raise InvariantViolation("a compaction scheduler has outlived its store")
        return store

    def survey(self) -> CompactionSurvey | None:
        """Return a job that estimates deleted data and checks file versions for compaction, or None if none is due."""
        unsurveyed = self.backlog.unsurveyed
        targets: list[SurveyTarget] = []
        for shard_id in list(islice(unsurveyed, SURVEY_SHARDS_MAX)):
            shard = self._shards[shard_id]
            del unsurveyed[shard_id]
            is_changed = not shard.is_compacted or len(shard.outdated) < len(shard.files)
            if is_changed and (files := unsurveyed_files(shard)):
                unsurveyed[shard_id] = None  # until a survey has succeeded
                if not (shard.compacting or shard_id in self._store.corrupt):
                    targets.append(SurveyTarget(shard, self._store.pin_for_job(shard, files)))
        return CompactionSurvey(targets) if targets else None

    def abandon(self, is_dropped: Callable[[int], bool]) -> None:
        """Let compaction delete the files of databases whose drop is committed but not yet applied by this replica."""
        for database_id in filter(is_dropped, self._shards.database_ids()):
            for shard in map(self._shards.__getitem__, self._shards.ids_of(database_id)):
                if not shard.abandoned:
                    shard.abandoned = True
                    shard.mark_changed()

    @property
    def outdated_bytes(self) -> int:
        """The size of the surveyed files that await conversion to the latest version."""
        return self.backlog.outdated.bytes

    def newest_outdated_partition(self) -> float:
        """Return the latest time partition that awaits conversion, or minus infinity."""
        return next((key_partition(shard.shard_key) for shard in self.backlog.outdated.newest_first()), -math.inf)

    def pick_conversion(self, room_bytes: float = math.inf) -> AnyCompactionJob | None:
        """Return a job that converts the newest outdated files which fit into `room_bytes` of disk, or None."""
        outdated = self.backlog.outdated
        if not self.outdated_bytes or room_bytes <= 0:
            return None
        for key in dict.fromkeys(map(sharing_key, islice(outdated.newest_first(), VISITED_SHARDS_MAX))):
            members = (
                self._shards[shard]
                for shard in reversed(self._store.shards_of(key[0]))
                if shard in outdated and sharing_key(shard) == key
            )
            shards = filter(self._store.may_compact, members)
            if inputs := choose_conversion(shards, self._store.options.compaction_bytes_max, room_bytes):
                return self._bucket_job(iter(inputs), room_bytes)
        return None

    def pick(self, now_ms: float = 0.0, room_bytes: float = math.inf) -> AnyCompactionJob | None:
        """Return the next compaction job, or None. Run it on a worker, then call `finish` on the event loop.

        `now_ms` comes from any monotonic clock. Databases, and the shards of each, are served round-robin. Work on
        shared files is combined across the shards of a database. A search ends after `VISITED_SHARDS_MAX` shards
        without work; see `is_search_incomplete`. Merges that can wait use at most `room_bytes` of disk space.
        """
        self._note_shrunk_files()
        has_unwoken = self._stranded.wake(now_ms)
        conditions = Conditions(self._store.options, now_ms, room_bytes, self._store.current_partition)
        settings = self._store.shared_shards_min, self._store.current_partition
        if self._postponed_under != settings:
            self._postponed_under = settings
            self.backlog.make_all_due()
        self._visits_left = VISITED_SHARDS_MAX
        self.is_search_incomplete = True
        for database_id in self.backlog.due_databases(now_ms):
            job = self._database_job(database_id, conditions)
            if job is not None or self._visits_left <= 0:
                return job
        self.is_search_incomplete = has_unwoken or self.backlog.next_due_ms <= now_ms
        return None

    def _note_shrunk_files(self) -> None:
        for file in self._store.shared.take_shrunk():
            self._stranded.add(file)

    def _database_job(self, database_id: int, conditions: Conditions) -> AnyCompactionJob | None:
        """Return a job for some of a database's ready shards, or end the database's turn."""
        blocked: list[Shard] = []
        for shard_ids in self.backlog.ready_buckets(database_id):
            job = self._bucket_job(self._inputs(shard_ids, conditions, blocked), conditions.room_bytes)
            if job is not None:
                return job
        # Nothing reports the end of a block. Sparse shards that are too few for a file stay ready, until another joins.
        self.backlog.end_turn(database_id, stays_due=bool(blocked) or self._visits_left <= 0)
        self._visits_left -= 1
        return None

    def _inputs(
        self, shard_ids: Sequence[ShardId], conditions: Conditions, blocked: list[Shard]
    ) -> Iterator[tuple[Shard, CompactionInput]]:
        """Yield the shards that have work, with their files. The others are removed, postponed or `blocked`."""
        for shard in map(self._shards.__getitem__, shard_ids):
            if self._visits_left <= 0:
                return
            if not self._store.may_compact(shard):
                blocked.append(shard)
                continue
            chosen = choose_files(shard, conditions)
            if chosen is None or chosen.sparse:
                self._stranded.note_examined(shard)
            if chosen is not None and (self._store.shared_shards_min or not chosen.sparse):
                yield shard, chosen
                continue
            self._visits_left -= 1
            if shard.is_compacted:
                self._retire(shard)
            else:
                self.backlog.postpone(shard.id, shard.activity.due_ms)

    def _retire(self, shard: Shard) -> None:
        """Take a shard that needs no compaction off the backlog."""
        self.backlog.remove(shard.id)
        is_finished = key_partition(shard.id.shard_key) < self._store.current_partition
        manifest = shard.manifest
        if is_finished and manifest is not None and manifest.has_edits:
            self.backlog.settled[shard.id] = None

    def take_settled(self) -> list[ShardId]:
        """Return some shards that have their final files, but whose manifests still record every flush and merge."""
        shard_ids = list(islice(self.backlog.settled, SETTLED_SHARDS_MAX))
        for shard_id in shard_ids:
            del self.backlog.settled[shard_id]
        return shard_ids

    def _bucket_job(
        self, inputs: Iterator[tuple[Shard, CompactionInput]], room_bytes: float
    ) -> AnyCompactionJob | None:
        """Return a job for the first of these shards of one bucket, or for several that share files or should."""
        shared_inputs: list[tuple[Shard, CompactionInput]] = []
        spare_bytes = min(self._store.options.compaction_bytes_max, max(room_bytes, SHARED_FLUSH_BYTES))
        fallback: tuple[Shard, CompactionInput] | None = None  # the first shard that can be compacted by itself
        for shard, chosen in inputs:
            if chosen.needs_check:
                return self._check_job(shard, inputs)
            only_parts = all(isinstance(file, FilePart) for file in chosen.files)
            if chosen.sparse or (only_parts and (chosen.expired or not has_grown(shard))):
                spare_bytes -= total_bytes(chosen.files)
                if shared_inputs and spare_bytes < 0:
                    break
                shared_inputs.append((shard, chosen))
            elif fallback is None and _is_separation(shard, chosen):
                return self._separation_job((shard, chosen), inputs, spare_bytes)
            elif fallback is None:
                return self._single_shard_job(shard, chosen)
            if not chosen.sparse:
                fallback = fallback or (shard, chosen)
            if len(shared_inputs) == SHARED_COMPACTED_MAX:
                break
        if self._is_worth_sharing(shared_inputs):
            return self._shared_job(shared_inputs)
        return None if fallback is None else self._single_shard_job(*fallback)

    def _is_worth_sharing(self, inputs: Sequence[tuple[Shard, CompactionInput]]) -> bool:
        """Return whether compacting shards into a shared file saves files, or saves a small shard a directory."""
        if not self._store.shared_shards_min:
            return False
        if len(inputs) == 1 and inputs[0][1].sparse and inputs[0][0].manifest is None:
            return False  # the result would be sparse again
        return len(inputs) >= self._store.shared_shards_min or any(
            shard.manifest is None and not chosen.sparse for shard, chosen in inputs
        )

    def _shared_job(self, inputs: Sequence[tuple[Shard, CompactionInput]]) -> SharedCompactionJob:
        self.backlog.record_served(inputs[-1][0].id)
        ordered = sorted(inputs, key=lambda item: item[0].id)
        return SharedCompactionJob(self._store, [(*item, self._take_input(*item)) for item in ordered])

    def _check_job(self, first: Shard, following: Iterable[tuple[Shard, CompactionInput]]) -> DeletionCheck:
        """Return a job that checks the deletions of a shard, and of the following ones that need the same."""
        others = (shard for shard, chosen in islice(following, CHECKED_SHARDS_MAX - 1) if chosen.needs_check)
        shards = sorted([first, *others], key=lambda shard: shard.id)
        # No shard counts as served, so that the database's next turn begins with the rewrites that these still need.
        self.backlog.end_turn(first.id.database_id, stays_due=True)
        inputs = [(shard, self._store.pin_for_job(shard, files_with_tombstones(shard))) for shard in shards]
        return DeletionCheck(self._store, inputs)

    def _separation_job(
        self, first: tuple[Shard, CompactionInput], following: Iterable[tuple[Shard, CompactionInput]], bytes_max: float
    ) -> AnyCompactionJob:
        """Return a job that moves a grown shard out of shared files, with the following ones that need the same."""
        members = [first]
        size = total_bytes(first[1].files)
        for shard, chosen in islice(following, SPLIT_SHARDS_MAX - 1):
            size += total_bytes(chosen.files)
            if size <= bytes_max and _is_separation(shard, chosen):
                members.append((shard, chosen))
        if len(members) == 1:
            return self._single_shard_job(*first)

        self.backlog.record_served(members[-1][0].id)
        members.sort(key=lambda item: item[0].id)
        inputs = [(shard, reader) for shard, chosen in members if (reader := self._take_input(shard, chosen))]
        return SeparationJob(self._store, inputs, interim=all(chosen.interim for _, chosen in members))

    def _single_shard_job(self, shard: Shard, chosen: CompactionInput) -> CompactionJob:
        self.backlog.record_served(shard.id)
        return CompactionJob(self._store, shard, chosen.files, self._take_input(shard, chosen), interim=chosen.interim)

    def _take_input(self, shard: Shard, chosen: CompactionInput) -> ShardReader | None:
        """Record that a job takes these files, and return the reader that pins them, unless they have expired."""
        shard.activity.consolidations += chosen.consolidates
        shard.activity.was_separated |= _is_separation(shard, chosen)
        return None if chosen.expired else self._store.pin_for_job(shard, chosen.files)

    def request_merge(self, request: MergeRequest) -> None:
        """Request a MERGE or FULL MERGE of all shards. `pick` then returns the necessary jobs."""
        if request is MergeRequest.FULL:
            self._store.shared.hasten_rewrites()
        for shard in self._shards.unpacked.copy().values():  # a packed shard has nothing to merge
            shard.merge = max(shard.merge, request)
            shard.mark_changed()

    def hasten_for_backup(self, shard_id: ShardId) -> None:
        """Let compaction merge a shard without its usual wait, if its present files would be slow to restore."""
        shard = self._shards.unpacked.get(shard_id)
        if shard is not None and is_scattered(shard, self._store.current_partition):
            shard.delays_backup = True
            shard.mark_changed()

    def delays_backup(self, shard_id: ShardId) -> bool:
        """Return whether the work of `hasten_for_backup` is unfinished, and not blocked."""
        shard = self._shards.unpacked.get(shard_id)
        return shard is not None and shard.delays_backup and (shard.compacting or self._store.may_compact(shard))

    def pending_merges(self) -> list[ShardId]:
        """Return the sorted ids of the shards with an unfinished MERGE request."""
        self._note_shrunk_files()
        shards = filter(_awaits_merge, self._shards.unpacked.copy().values())
        shard_ids = {shard.id for shard in shards if shard.id not in self._store.corrupt}
        return sorted(shard_ids.union(self._stranded.hastened()))
