"""Counts the live points of a shard. The result does not depend on its files. See docs/design/damage.md.

The head of each group has its number of values. That number is corrected for the *uncertain* devices, of which a stored
value may be deleted, overwritten or not part of the snapshot. The heads of a shared file describe several shards, so
these are counted together, in one pass over its times and null bitmaps.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Column, Int64Array, pick
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.sparse_columns import SparseColumn
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.read.inventory import Inventory
from iotdb_cluster.storage.read.request import ShardRead
from iotdb_cluster.storage.read.segments import devices_with_deletions
from iotdb_cluster.storage.read.selection import LocatedDevices, ScanSelection
from iotdb_cluster.storage.read.shard_scan import summarize_shards
from iotdb_cluster.storage.read.sources import FileUse, ScanSource, file_uses, reporting_corruption, scan_sources
from iotdb_cluster.storage.read.summarizer import SummarizedRows, WindowRequest
from iotdb_cluster.storage.rows.device_names import DeviceNames, number_range, sorted_union
from iotdb_cluster.storage.rows.packed_names import names_at
from iotdb_cluster.storage.shards.snapshot import SnapshotReader
from iotdb_cluster.storage.shared.parts import FilePart
from iotdb_cluster.storage.statistics.states import Needs


def count_points(reader: SnapshotReader) -> int:
    """Return the number of a shard's points that are neither deleted nor overwritten. Raises CorruptData."""
    return count_by_measurement(reader).total()


def counting_batches[ReaderT: SnapshotReader](readers: Iterable[ReaderT]) -> list[list[ReaderT]]:
    """Divide readers into the batches for `count_each`. Shards that have only parts join those of the same files."""
    batches: list[list[ReaderT]] = []
    sharing: list[ReaderT] = []
    for reader in readers:
        snapshot = reader.snapshot
        has_only_parts = snapshot.files and all(isinstance(file, FilePart) for file in snapshot.files)
        if has_only_parts and not any(memtable.has_rows for memtable in snapshot.memtables):
            sharing.append(reader)
        else:
            batches.append([reader])

    # Two states of one shard have the same times, and must be counted apart.
    by_file: dict[str, list[ReaderT]] = {}  # the latest batch that reads each file
    for reader in sorted(sharing, key=_first_time):
        paths = [file.info.path for file in reader.snapshot.files]
        candidates = (by_file[path] for path in paths if path in by_file)
        batch = next((batch for batch in candidates if _last_time(batch[-1]) < _first_time(reader)), None)
        if batch is None:
            batches.append(batch := [])
        batch.append(reader)
        by_file.update(dict.fromkeys(paths, batch))
    return batches


def _first_time(reader: SnapshotReader) -> int:
    return min(file.info.first_time for file in reader.snapshot.files)


def _last_time(reader: SnapshotReader) -> int:
    return max(file.info.last_time for file in reader.snapshot.files)


def count_each(batch: Sequence[SnapshotReader]) -> list[int]:
    """Return the `count_points` of each reader in one of the `counting_batches`. Raises CorruptData."""
    if len(batch) == 1:
        return [count_points(batch[0])]
    starts = np.array([_first_time(reader) for reader in batch])
    counts = np.zeros(len(batch), np.int64)
    inventory = Inventory(batch)
    for group in inventory.groups():
        for piece in inventory.scan(group, presence_only=True):
            owners = starts.searchsorted(piece.times, "right") - 1
            for column in interruptible(piece.columns):
                if column is not None:
                    counts += np.bincount(_owners_of_values(column, owners), minlength=len(batch))
    return list(map(int, counts))


def _owners_of_values(column: Column, owners: Int64Array) -> Int64Array:
    if isinstance(column, SparseColumn):
        return owners[column.rows]
    return owners if column.valid is None else owners[column.valid]


def count_by_measurement(reader: SnapshotReader) -> Counter[str]:
    """Return the number of a shard's live points for each measurement. Raises CorruptData."""
    disjoint_files, other_files = _divide_files(file_uses([reader]))
    disjoint = scan_sources((), disjoint_files, None, None)
    others = scan_sources([reader], other_files, None, None)
    counts = Counter[str]()
    for source in disjoint:
        for key in source.device_set.keys:
            counts[key[0]] += source.device_set.cell_count(key)
    with reporting_corruption([reader]):
        if uncertain := _uncertain_devices(disjoint, others):
            for located in ScanSelection(uncertain).locate(disjoint):
                counts.subtract(_stored_values(located))
            counts.update(count_device_points(reader, uncertain))
    return counts


def _divide_files(uses: Sequence[FileUse]) -> tuple[list[FileUse], list[FileUse]]:
    """Return some unshared files with disjoint time ranges, preferably large ones, and all other files."""
    disjoint: list[FileUse] = []
    others: list[FileUse] = []
    for use in sorted(uses, key=lambda use: -use.file.info.bytes):
        info = use.file.info
        chosen = (earlier.file.info for earlier in disjoint)
        overlaps = any(other.first_time <= info.last_time and info.first_time <= other.last_time for other in chosen)
        is_shared = any(isinstance(part, FilePart) for part, _ in use.parts)
        (others if overlaps or is_shared else disjoint).append(use)
    return disjoint, others


def _uncertain_devices(disjoint: Sequence[ScanSource], others: Sequence[ScanSource]) -> list[str]:
    """Return, in order, the devices that have deletions in the `disjoint` sources or any row in the `others`."""
    marks: dict[DeviceNames, BoolArray] = {}  # the files of a stable fleet share their names

    def mark(names: DeviceNames, numbers: Int64Array) -> None:
        if names not in marks:
            marks[names] = np.zeros(len(names), np.bool_)
        marks[names][numbers] = True

    for source in interruptible(others):
        mark(source.device_set.names, source.device_set.devices)
    for source in interruptible(disjoint):
        if source.deletions:
            group = source.device_set
            mark(group.names, group.devices[devices_with_deletions(source, number_range(0, group.device_count))])
    return sorted_union(names_at(names.names, np.flatnonzero(marked)) for names, marked in marks.items())


def _stored_values(located: LocatedDevices) -> Counter[str]:
    """Return how many values some devices have in a group, including the deleted and overwritten ones."""
    group = located.source.device_set
    begins, ends = group.row_bounds(located.indexes)
    rows = int((ends - begins).sum())
    counts = Counter[str]()
    for key in interruptible(group.keys):
        is_complete = group.cell_count(key) == group.row_count
        counts[key[0]] += rows if is_complete else int(group.cell_counts(key)[located.indexes].sum())
    return counts


def count_device_points(reader: SnapshotReader, devices: list[str], high: int = INT64_MAX) -> Counter[str]:
    """Count the live points of sorted devices up to a time, by measurement. Uses summaries where these apply."""
    counts = Counter[str]()
    window = np.array([INT64_MIN]), np.array([high])
    for group in Inventory([reader], devices).groups():
        request = WindowRequest(*window, [Needs.COUNT] * len(group.keys), with_times=False, merges_devices=True)
        read = ShardRead([reader], pick(devices, group.positions), group.keys, high=high)
        for part in summarize_shards(read, request):
            for number, (name, _) in enumerate(group.keys):
                if not isinstance(part, SummarizedRows):
                    valid = part.columns[number].valid
                    counts[name] += len(part) if valid is None else int(valid.sum())
                elif (states := part.states(number, Needs.COUNT)) is not None:
                    counts[name] += int(states.count.sum())
    return counts
