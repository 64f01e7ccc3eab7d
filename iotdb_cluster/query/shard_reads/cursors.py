"""The shards that a request reads at a data group, and the cursor that joins their series by time.

Values are rounded as their series declare, and points that the TTL hides are left out.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import pairwise

import msgspec
import numpy as np

from iotdb_cluster.common.columns import RowBatch, concat_rows
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, KIB, SCAN_BATCH_BYTES
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.query.budget import Reservation, batch_bytes, scale_to_budget
from iotdb_cluster.query.operators.basic import BATCH_ROWS_MIN
from iotdb_cluster.query.operators.joining import JoinSource, next_rows, row_sizes
from iotdb_cluster.query.requests import MeasurementInfo, OpenScan
from iotdb_cluster.query.shard_reads.device_batches import device_batches
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage import ReadInterface, ScanCounters, ShardReader
from iotdb_cluster.storage.chunk.counters import ReadPath
from iotdb_cluster.storage.statistics.sums import round_column

DEVICE_ROWS_MIN = tunable(256, tests=(4,))  # the minimum read-ahead per device, unless the batch size is smaller
COALESCED_BYTES_MAX = 256 * KIB  # larger batches are worth a round trip of their own
REFILL_BYTES_MAX = 4 * KIB  # a device with more rows left is not read ahead


class ReadableShard(msgspec.Struct, frozen=True):
    """A shard's reader and its time bounds [low, high], which let requests for other times skip it."""

    reader: ShardReader
    low: int = INT64_MIN
    high: int = INT64_MAX

    @classmethod
    def of_shard(cls, reader: ShardReader, key: int, interval: int) -> ReadableShard:
        """Pair a reader with the bounds of the time partition that the shard key belongs to."""
        low = key_partition(key) * interval
        return cls(reader, low, low + interval - 1)


def readers_within(shards: Sequence[ReadableShard], low: int, high: int) -> list[ShardReader]:
    """Return the readers of the shards that overlap a time range."""
    return [shard.reader for shard in shards if shard.low <= high and shard.high >= low] if low <= high else []


def open_cursor(shards: Sequence[ReadableShard], request: OpenScan, counters: ScanCounters) -> Iterator[RowBatch]:
    """Yield the rows of a scan, joined by time, in non-empty batches.

    `shards` must ascend and have disjoint times. Raises CorruptData.
    """
    measurements: list[MeasurementInfo] = []  # by column
    devices: dict[tuple[str, int], list[int]] = {}  # (device, lowest visible time) -> its column indexes
    for part in request.parts:
        for device in part.devices:
            first = len(measurements)
            measurements += part.measurements
            devices.setdefault((device, part.visible_from), []).extend(range(first, len(measurements)))
    low, high = request.span
    counters.paths.add(ReadPath.CURSOR)
    for shard in shards if request.ascending else reversed(shards):
        begin, end = max(low, shard.low), min(high, shard.high)
        if begin <= end:
            yield from _scan_shard(shard.reader, request, measurements, devices, (begin, end), counters)


def _scan_shard(
    reader: ReadInterface,
    request: OpenScan,
    measurements: Sequence[MeasurementInfo],
    devices: dict[tuple[str, int], list[int]],
    span: tuple[int, int],
    counters: ScanCounters,
) -> Iterator[RowBatch]:
    """Yield one shard's rows in a time range, with the devices joined by time."""
    low, high = span
    ascending, batch_rows = request.ascending, request.batch_rows
    types, decimals = [item.type for item in measurements], [item.decimals for item in measurements]
    sources, readers = [], []
    # Devices often share their times: a row of the result then takes one row of each.
    rows_per_device = max(min(batch_rows, DEVICE_ROWS_MIN), batch_rows // (len(devices) or 1))
    if len(devices) > 1:  # a small LIMIT would make `device_batches` copy each page row by row
        rows_per_device = max(rows_per_device, BATCH_ROWS_MIN)
    for (device, visible_from), columns in devices.items():
        if max(low, visible_from) <= high:
            requested = [(measurements[index].name, types[index]) for index in columns]
            sources.append(JoinSource(tuple(columns)))
            read = partial(
                reader.read_device,
                device,
                requested,
                ascending=ascending,
                batch_rows=rows_per_device,
                counters=counters,
            )
            readers.append(device_batches(read, max(low, visible_from), high, ascending, rows_per_device, len(devices)))
    with Reservation("the rows of a scan") as reservation:
        while True:
            for source, batches in zip(sources, readers, strict=True):
                _refill(source, batches, rows_per_device)
            rows = next_rows(sources, types, ascending)
            if rows is None:
                return
            if len(sources) > 1:  # otherwise they are a view of the device's page
                reservation.resize(batch_bytes(rows))
            if decimals.count(None) < len(decimals):
                rows = RowBatch(rows.times, list(map(round_column, rows.columns, decimals)))
            yield from split_batches(rows, batch_rows)


def _refill(source: JoinSource, batches: Iterator[RowBatch], batch_rows: int) -> None:
    """Read a source's next batch if it has few or no rows left; a short remainder would cut the next join short."""
    remaining = source.rows
    if source.done or (
        remaining is not None and (len(remaining) > batch_rows // 8 or remaining.nbytes > REFILL_BYTES_MAX)
    ):
        return
    rows = next(batches, None)
    source.done = rows is None
    if rows is not None:
        source.rows = rows if remaining is None else concat_rows([remaining, rows])


def coalesce(batches: Iterator[RowBatch], batch_rows: int) -> Iterator[tuple[RowBatch, bool]]:
    """Concatenate small batches, such as those of sparse shards. Yield each result, and True if none can follow."""
    bytes_max = scale_to_budget(COALESCED_BYTES_MAX)
    held: list[RowBatch] = []
    count = size = 0
    for rows in interruptible(batches):
        if held and (count + len(rows) > batch_rows or size + batch_bytes(rows) > bytes_max):
            yield concat_rows(held), False
            held.clear()
            count = size = 0
        held.append(rows)
        count += len(rows)
        size += batch_bytes(rows)
        if count >= batch_rows or size >= bytes_max:
            yield concat_rows(held), False
            held.clear()
            count = size = 0
    if held:
        yield concat_rows(held), True


def split_batches(rows: RowBatch, batch_rows: int) -> Iterator[RowBatch]:
    """Split rows into batches of at most `batch_rows` rows and about `SCAN_BATCH_BYTES`, but at least one row."""
    batch_size = scale_to_budget(SCAN_BATCH_BYTES)
    if rows.nbytes > batch_size:
        batches = np.cumsum(row_sizes(rows)) // batch_size
        cuts = [0, *(np.flatnonzero(np.diff(batches)) + 1).tolist(), len(rows)]
    elif 0 < len(rows) <= batch_rows:
        yield rows
        return
    else:
        cuts = [0, len(rows)]
    for low, high in pairwise(cuts):
        for start in range(low, high, batch_rows):
            stop = min(high, start + batch_rows)
            yield rows if stop - start == len(rows) else rows[start:stop]
