"""Chooses the files of a shard that are worth compacting. This module does no I/O.

A growing shard merges files of similar size. Once its time partition is over, or it is idle, it is *consolidated*: all
its files become one. The less a merge gains for what it rewrites, the longer the shard must have been idle, so that
occasional changes cost a bounded rate. Files with many deleted points do not wait.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.storage.maintenance.file_runs import (
    TIER_BYTES,
    bounded_runs,
    imbalance,
    overlap_only_slightly,
    overlapping_run,
    same_tier_run,
    smallest_run,
    total_bytes,
)
from iotdb_cluster.storage.maintenance.sharing import (
    has_grown,
    is_small,
    is_sparse,
    outgrown_run,
    parts_of,
    stranded_parts,
)
from iotdb_cluster.storage.shards.activity import GROWTH_SHARE_MIN
from iotdb_cluster.storage.shards.shard import Shard, applied_position
from iotdb_cluster.storage.shared.parts import FilePart, ShardFile, SharedFile
from iotdb_cluster.storage.tombstones import Tombstone
from iotdb_cluster.storage.types import NO_POSITION, FileInfo, MergeRequest, StoreOptions

IDLE_MS = 60_000.0
IDLE_MS_PER_MIB = 1_000.0
OPEN_PARTITION_IDLE_MS = 3_600_000.0  # more rows are likely, and files that hardly overlap cost readers little
FINISHED_IDLE_MS = 500.0  # before the first consolidation of a finished partition
BACKOFF_FACTOR = 4  # by which each consolidation lengthens the wait for the next
BACKOFF_STEPS_MAX = 4
IMBALANCE_MAX = 3  # a merge is balanced if its largest file has at most this many times the bytes of the others
IMBALANCE_WAIT_FACTOR_MAX = 64
LOADING_MS = 120_000.0  # a finished partition counts as being loaded for this long after it has grown
MERGED_FILES_MAX = 16  # a merge keeps a decoded page of each input in memory
LOADING_SPARED_FILES = 8  # the newest files of a load stay as they are, so that its consolidation is balanced
HIDDEN_SHARE_MIN = 0.25  # a file is rewritten at once if deletions hide this share of its points


class Conditions(NamedTuple):
    """What a search for compaction work must know besides the shard."""

    options: StoreOptions
    now_ms: float  # from any monotonic clock
    room_bytes: float  # disk space that a consolidation may use
    current_partition: float  # earlier time partitions are finished


class CompactionInput(NamedTuple):
    """The input files of a compaction, which are adjacent in write order.

    With `expired`, they have no live points and need not be adjacent. With `sparse`, they are all files of a sparse
    shard, which are worth rewriting only into a file that several such shards share. With `interim`, the result will
    soon be merged again, so it is not worth compressing well. `consolidates` marks the last step of a consolidation.
    With `needs_check`, the only reason for a rewrite is deletions, of which it is not known yet whether they match.
    """

    files: list[ShardFile]
    expired: bool = False
    sparse: bool = False
    interim: bool = False
    consolidates: bool = False
    needs_check: bool = False


def expired_up_to(info: FileInfo, tombstones: Sequence[Tombstone], pattern: str | None = None) -> int | None:
    """Return the last time that expiry hides in a file, for all series or for those of `pattern`; None if none."""
    since = applied_position(info)
    return max(
        (tombstone.high for tombstone in tombstones if tombstone.pattern == pattern and tombstone.position > since),
        default=None,
    )


def is_expiry_worthwhile(info: FileInfo, expired_until: int | None) -> bool:
    """Return whether expiry up to a timestamp covers half of a file's time range, which justifies a rewrite.

    With that threshold the rewritten data halves each time, so expiry rewrites a point once on average.
    """
    return expired_until is not None and expired_until - info.first_time >= (info.last_time - info.first_time) / 2


def choose_files(shard: Shard, conditions: Conditions) -> CompactionInput | None:
    """Choose the files of a shard to compact next, or return None and leave the end of any wait in its `activity`."""
    options = conditions.options
    has_rows = any(memtable.has_rows for memtable in shard.memtables())
    shard.activity.observe(conditions.now_ms, shard.position, total_bytes(shard.files), has_unflushed_rows=has_rows)
    if shard.abandoned and shard.files:
        return CompactionInput(list(shard.files), expired=True)
    if shard.delays_backup:
        if (merge := _choose_for_backup(shard, conditions)) is not None:
            return merge
        shard.delays_backup = False
    few = len(shard.files) < min(2, options.compaction_files_min)
    if few and not (
        shard.tombstones or shard.merge or stranded_parts(shard) or outgrown_run(shard) or is_sparse(shard)
    ):
        shard.is_compacted = True
        return None
    _schedule_rewrites(shard, conditions.now_ms)
    # Unflushed tombstones count too: they are committed, and an idle or full node may not flush for a long time.
    tombstones = shard.tombstones
    expired_until = {file: expired_up_to(file.info, tombstones) for file in shard.files}
    dead = [file for file, bound in expired_until.items() if bound is not None and bound >= file.info.last_time]
    if dead:
        return CompactionInput(dead, expired=True)
    most_hidden = max(shard.hidden, key=lambda file: shard.hidden[file].share, default=None)
    if most_hidden is not None and shard.hidden[most_hidden].share >= HIDDEN_SHARE_MIN and not shard.merge:
        return _erasure(shard, most_hidden)
    requested = _requested_files(shard)
    if requested:
        return first_merge(requested) if len(requested) > 1 else _erasure(shard, requested[0])
    if (merge := _choose_by_size(shard, conditions) or _choose_parts(shard, conditions)) is not None:
        return merge
    for file, bound in expired_until.items():
        if is_expiry_worthwhile(file.info, bound):
            return CompactionInput([file])
    oldest = min(shard.files, key=lambda file: applied_position(file.info), default=None)
    if oldest is None:
        shard.is_compacted = True
        return None
    if sum(tombstone.position <= shard.flushed for tombstone in tombstones) > options.tombstones_max:
        return _erasure(shard, oldest)
    return _choose_when_idle(shard, oldest, conditions)


def files_with_tombstones(shard: Shard) -> list[ShardFile]:
    """Return a shard's files to which some of its tombstones have not been applied."""
    newest = max((tombstone.position for tombstone in shard.tombstones), default=NO_POSITION)
    return [file for file in shard.files if applied_position(file.info) < newest]


def _erasure(shard: Shard, file: ShardFile) -> CompactionInput:
    """Return the next step in applying tombstones to a file: a check whether they match it, or else its rewrite."""
    needs_rewrite = file.info.name in shard.activity.matched_files or file in stranded_parts(shard)
    has_manifest = shard.manifest is not None or shard.adopted_index is None  # a moved shard may lack one so far
    needs_check = has_manifest and not needs_rewrite and file in files_with_tombstones(shard)
    return CompactionInput([file], needs_check=needs_check)


def _erasure_wait_ms(file_bytes: int) -> float:
    """Return how long a few deleted values stay in a file, which limits the rate at which it is rewritten."""
    return IDLE_MS + IDLE_MS_PER_MIB * file_bytes / MIB


def _has_unapplied_deletions(shard: Shard, file: ShardFile) -> bool:
    since = applied_position(file.info)
    return any(tombstone.pattern is not None and tombstone.position > since for tombstone in shard.tombstones)


def _schedule_rewrites(shard: Shard, now_ms: float) -> None:
    """Begin the wait of the shard's shared files that have a dead part, or will have one after a deletion."""
    for part in parts_of(shard):
        if part.shared.has_dead_parts or _has_unapplied_deletions(shard, part):
            begin_rewrite_wait(part.shared, now_ms)


def begin_rewrite_wait(file: SharedFile, now_ms: float) -> None:
    """Set the time from which a shared file may keep no dead part, unless it has an earlier one."""
    due_ms = now_ms + _erasure_wait_ms(file.size)
    file.rewrite_from_ms = min(file.rewrite_from_ms, due_ms)


def _choose_parts(shard: Shard, conditions: Conditions) -> CompactionInput | None:
    """Choose parts that must leave their shared files, because the shard has grown or other parts are dead."""
    if (separation := _choose_separation(shard, conditions)) is not None and not _is_loading(shard, conditions):
        return separation
    for part in stranded_parts(shard):  # `StrandedShards` ends the wait of the others
        file = part.shared
        if file.is_largely_dead or (file.is_due(conditions.now_ms) and _has_room(shard, [part], conditions)):
            return CompactionInput([part])
    return None


def _choose_separation(shard: Shard, conditions: Conditions) -> CompactionInput | None:
    """Choose parts of a grown shard for a file of its own. Its other files are included if they cost little more."""
    if not (run := outgrown_run(shard)) or any(shard.outdated.values()):  # a conversion separates it too
        return None
    bytes_max = conditions.options.compaction_bytes_max
    if total_bytes(shard.files) <= min((1 + IMBALANCE_MAX) * total_bytes(run), bytes_max):
        run = shard.files
    merge = first_merge(next(bounded_runs(run, bytes_max)))
    return merge if _has_room(shard, merge.files, conditions) else None


def _has_room(shard: Shard, files: Sequence[ShardFile], conditions: Conditions) -> bool:
    """Return whether the disk has room to rewrite files. If not, the shard is examined again later.

    A shared file frees no space until all its parts have been rewritten.
    """
    size = sum(file.shared.live_bytes if isinstance(file, FilePart) else file.info.bytes for file in files)
    if size > conditions.room_bytes:
        shard.activity.due_ms = min(shard.activity.due_ms, conditions.now_ms + IDLE_MS)
    return size <= conditions.room_bytes


def is_scattered(shard: Shard, current_partition: float) -> bool:
    """Return whether a grown shard is in shared files, or in overlapping files of a finished partition.

    A load that goes device by device leaves it like that, and a restore would have to decode its rows.
    """
    is_finished = key_partition(shard.id.shard_key) < current_partition
    return bool(outgrown_run(shard)) or (is_finished and has_grown(shard) and not overlap_only_slightly(shard.files))


def _choose_for_backup(shard: Shard, conditions: Conditions) -> CompactionInput | None:
    """Choose the work on a scattered shard that would otherwise wait for the end of its load."""
    if not is_scattered(shard, conditions.current_partition):
        return None
    merge = _choose_consolidation(shard, conditions) if _is_finished(shard, conditions) else None
    return merge or _choose_separation(shard, conditions)


def _requested_files(shard: Shard) -> list[ShardFile]:
    """Return the files that a pending MERGE must still compact. If there are none, clear the request."""
    files: list[ShardFile] = []
    if shard.merge is MergeRequest.FULL:
        files = list(shard.files) if len(shard.files) > 1 else files_with_tombstones(shard)
    elif shard.merge is MergeRequest.OVERLAPPING:
        files = overlapping_run(shard.files, math.inf)
    if not files:
        shard.merge = MergeRequest.NONE
    return files


def first_merge(files: list[ShardFile]) -> CompactionInput:
    """Return the merge of a run of files or, if they are too many for one job, the cheapest step towards it."""
    if len(files) <= MERGED_FILES_MAX or total_bytes(files) <= len(files) * TIER_BYTES:
        return CompactionInput(files)
    return CompactionInput(smallest_run(files, min(MERGED_FILES_MAX, len(files) - MERGED_FILES_MAX + 1)))


def _is_finished(shard: Shard, conditions: Conditions) -> bool:
    return key_partition(shard.id.shard_key) < conditions.current_partition


def _backoff(shard: Shard) -> float:
    return math.pow(BACKOFF_FACTOR, min(shard.activity.consolidations, BACKOFF_STEPS_MAX))


def _consolidation_runs(shard: Shard, conditions: Conditions) -> list[list[ShardFile]]:
    """Return the runs of files that should each become one file, as far as the disk has room."""
    if any(shard.outdated.values()):
        return []  # their conversion merges them, at its own rate
    bytes_max = min(conditions.options.compaction_bytes_max, conditions.room_bytes)
    if outgrown_run(shard) and not _has_room(shard, parts_of(shard), conditions):
        return []
    if conditions.room_bytes < total_bytes(shard.files):
        shard.activity.due_ms = min(shard.activity.due_ms, conditions.now_ms + IDLE_MS)
    # Thousands of small tables that are idle between their writes would each cost a job for every flush.
    if _is_finished(shard, conditions) or not is_small(shard):
        return [run for run in bounded_runs(shard.files, bytes_max) if len(run) > 1]
    return list(filter(None, [overlapping_run(shard.files, bytes_max)]))


def _choose_by_size(shard: Shard, conditions: Conditions) -> CompactionInput | None:
    """Choose the consolidation of a finished partition, or else a merge of files of one size tier."""
    options = conditions.options
    if _is_finished(shard, conditions) and not is_small(shard):
        if any(shard.outdated.values()) and len(shard.files) <= MERGED_FILES_MAX:
            return None  # its conversion merges them
        if _is_loading(shard, conditions):
            run = same_tier_run(shard.files[:-LOADING_SPARED_FILES], MERGED_FILES_MAX, options.compaction_bytes_max)
            return _towards_consolidation(run, shard.files, conditions) if run else None
        if (merge := _choose_consolidation(shard, conditions)) is not None:
            return merge
    run = same_tier_run(shard.files, options.compaction_files_min, options.compaction_bytes_max)
    return first_merge(run) if run else None


def _is_loading(shard: Shard, conditions: Conditions) -> bool:
    activity = shard.activity
    return not (
        activity.is_idle_for(FINISHED_IDLE_MS * _backoff(shard), conditions.now_ms)
        or activity.has_reached(activity.grown_ms + LOADING_MS, conditions.now_ms)
    )


def _choose_consolidation(shard: Shard, conditions: Conditions) -> CompactionInput | None:
    """Choose a consolidation of a finished partition that gains enough to follow its load at once."""
    for run in _consolidation_runs(shard, conditions):
        is_first = not shard.activity.consolidations and run == shard.files
        is_trickle = total_bytes(run[1:]) < GROWTH_SHARE_MIN * run[0].info.bytes
        if imbalance(run) <= IMBALANCE_MAX or (is_first and not is_trickle):
            return _towards_consolidation(run, run, conditions)
    return None


def _towards_consolidation(run: list[ShardFile], whole: list[ShardFile], conditions: Conditions) -> CompactionInput:
    """Return the first merge of a run. It is interim if a balanced merge with others of `whole` can follow."""
    files = first_merge(run).files
    size = total_bytes(files)
    bytes_max = min(conditions.options.compaction_bytes_max, conditions.room_bytes)
    is_minor = size <= min(IMBALANCE_MAX * (total_bytes(whole) - size), bytes_max / 4)
    return CompactionInput(files, interim=is_minor and imbalance(whole) <= IMBALANCE_MAX, consolidates=files == whole)


def _choose_when_idle(shard: Shard, oldest: ShardFile, conditions: Conditions) -> CompactionInput | None:
    """Choose work for an idle shard: apply deletions, consolidate it, or let it share a file."""
    if _has_unapplied_deletions(shard, oldest):
        # Rows in memory do not delay this: a corrected cell would keep deleted values on disk until its flush.
        due_ms = shard.activity.changed_ms + _erasure_wait_ms(oldest.info.bytes)
        return _erasure(shard, oldest) if shard.activity.has_reached(due_ms, conditions.now_ms) else None
    if runs := _consolidation_runs(shard, conditions):
        chosen = _towards_consolidation(runs[0], runs[0], conditions)
        wait_ms = _consolidation_wait_ms(shard, runs[0], conditions)
    elif is_sparse(shard) and not stranded_parts(shard):  # waiting for other sparse shards has no time limit
        chosen = CompactionInput(list(shard.files), sparse=True)
        wait_ms = IDLE_MS
    else:
        awaits_end = len(shard.files) > 1 and not _is_finished(shard, conditions)
        shard.is_compacted = shard.activity.due_ms == math.inf and not awaits_end
        return None
    return chosen if shard.activity.is_idle_for(wait_ms, conditions.now_ms) else None


def _consolidation_wait_ms(shard: Shard, run: Sequence[ShardFile], conditions: Conditions) -> float:
    """Return for how long a shard must be idle before a run of its files is merged."""
    if is_small(shard):
        return IDLE_MS
    wait_ms = IDLE_MS_PER_MIB * total_bytes(run) / MIB
    if imbalance(run) > IMBALANCE_MAX:
        wait_ms *= min(imbalance(run), IMBALANCE_WAIT_FACTOR_MAX) * _backoff(shard)
    expects_more = not _is_finished(shard, conditions) and overlap_only_slightly(run)
    return wait_ms + (OPEN_PARTITION_IDLE_MS if expects_more else IDLE_MS)
