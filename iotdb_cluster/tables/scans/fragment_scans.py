"""Sends a fragment to the data groups, and continues it until they have read all rows."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import MIB, SCAN_BATCH_BYTES
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.query.budget import Reservation, scale_to_budget
from iotdb_cluster.query.devices.pages import device_time_order
from iotdb_cluster.query.operators.states import STATES_MAX
from iotdb_cluster.query.planner.matching import CHUNK_DEVICES_MAX
from iotdb_cluster.query.requests import DECLINED, DevicePart, RunFragment, Steps
from iotdb_cluster.tables.arrays import column_of, integer_array, string_lengths, to_int64
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.scans.fragments import (
    DEVICE,
    TIME,
    UNCONDITIONAL,
    FragmentDeclinedError,
    FragmentRequest,
    FragmentResponse,
    Spans,
    deserialize_table,
    deserialize_together,
    serialize_batches,
)
from iotdb_cluster.tables.scans.interface import FragmentScan
from iotdb_cluster.tables.scans.row_scans import (
    BOUNDED_REQUEST_BYTES,
    needed_measurements,
    order_by_set,
    runs_by_set,
    source_keys,
)

LABEL_BYTES_MAX = 2 * MIB  # total size of the tags and attributes in one request
GROUPS_BYTES_MAX = 12 * MIB  # total size of the partial aggregates from all data groups for one request
SMALL_RESPONSE_SHARE = 1 / 16  # after a response within this share of its limit, the next chunk may be larger


class FragmentCursor:
    """Runs a SQL fragment at the data groups, one chunk of devices at a time, and returns the result batches."""

    def __init__(self, scan: FragmentScan) -> None:
        self._scan, self.schema = scan, scan.fragment.schema
        inputs, labels = scan.fragment.inputs, scan.devices.labels
        self._labels = {name: labels[column.name] for name, column in inputs.items() if column.name in labels}
        fields = [column for column in inputs.values() if column.category is Category.FIELD]
        self._wanted = {key for field in fields for key in source_keys(field)}
        self._conditions = scan.conditions  # apply only to the first request
        self._chunk_size = self._safe_chunk_size()
        self._chunks = self._device_chunks()
        self._chunk: Int64Array = np.zeros(0, np.int64)
        self._unread: list[tuple[Int64Array, Spans]] = []  # the arrays index the chunk

    def _safe_chunk_size(self) -> int:
        """Return how many devices a request may have whatever their rows: more if each adds only a few numbers."""
        fragment = self._scan.fragment
        has_numbers_only = all(kind.stored_type.width for kind in fragment.outputs.values())
        if (
            not fragment.is_grouped
            or fragment.has_keys
            or not has_numbers_only
            or self._conditions.cost_max is not None
        ):
            return CHUNK_DEVICES_MAX
        fitting = max(CHUNK_DEVICES_MAX, scale_to_budget(STATES_MAX) // max(1, len(fragment.outputs)))
        return min(fitting, self._scan.devices.selection.grown_chunk(CHUNK_DEVICES_MAX))

    def _device_chunks(self) -> Iterator[Int64Array]:
        order = order_by_set(self._scan.devices.selection)
        sizes = sum(map(string_lengths, self._labels.values()), np.zeros(len(order), np.int64))
        begin = 0
        while begin < len(order):
            # Chunks end at multiples of their size, so that different queries send the same lists of names.
            chunk = order[begin : begin - begin % self._chunk_size + self._chunk_size]
            count = max(1, int(np.searchsorted(np.cumsum(sizes[chunk]), LABEL_BYTES_MAX)))
            yield chunk[:count]
            begin += count

    def next(self) -> Steps[pa.RecordBatch | None]:
        while True:
            is_continued = bool(self._unread)
            if not is_continued:
                if (chunk := next(self._chunks, None)) is None:
                    return None
                self._chunk, self._unread = chunk, [(np.arange(len(chunk)), [(self._scan.low, self._scan.high)])]
            if (batch := (yield from self._read(is_continued))) is not None:
                return batch

    def _parts(self) -> Iterator[DevicePart]:
        devices, fragment = self._scan.devices, self._scan.fragment
        needs_all_rows = not (fragment.bounds or fragment.patterns)  # otherwise each row that passes has a wanted field
        for number, (indexes, _) in enumerate(self._unread):
            for members, first, positions in runs_by_set(devices.selection, self._chunk[indexes]):
                measurements = needed_measurements(devices, members, self._wanted, with_rows=needs_all_rows)
                if measurements:
                    groups = (indexes[first : first + len(positions)] + number * len(self._chunk)).tolist()
                    names = devices.selection.names(positions)
                    yield DevicePart(members.database_id, members.visible_from, names, measurements, groups=groups)

    def _read(self, is_continued: bool) -> Steps[pa.RecordBatch | None]:
        """Request the unread part of the current chunk of devices, and return the rows of the responses."""
        fragment, chunk = self._scan.fragment, self._chunk
        conditions, self._conditions = self._conditions, UNCONDITIONAL
        if conditions.cost_max is not None and len(chunk) < len(self._scan.devices):
            raise FragmentDeclinedError
        if fragment.is_grouped:
            leaders, groups = np.unique(self._scan.groups[chunk], return_inverse=True)
        else:
            leaders, groups = chunk, np.arange(len(chunk))
        arrays = [integer_array(groups), *(values.take(integer_array(chunk)) for values in self._labels.values())]
        devices = pa.RecordBatch.from_arrays(arrays, names=[DEVICE, *self._labels])
        spans = [spans for _, spans in self._unread]
        serialized = bytes(serialize_batches(devices.schema, [devices]))
        shared = [] if self._scan.edges is None else np.flatnonzero(self._scan.edges.is_shared[chunk]).tolist()
        request = FragmentRequest(
            fragment, serialized, spans, is_continued, conditions=conditions, shared=shared or msgspec.UNSET
        )
        extent = min(each[0][0] for each in spans), max(each[-1][1] for each in spans)
        bytes_max = scale_to_budget(GROUPS_BYTES_MAX if fragment.is_grouped else SCAN_BATCH_BYTES)
        bytes_max = BOUNDED_REQUEST_BYTES if self._scan.is_bounded else bytes_max
        parts, body = tuple(self._parts()), msgspec.msgpack.encode(request)
        encoded = yield RunFragment(parts, (extent,), bytes_max, body, conditions.shards_max)
        if DECLINED in encoded:
            raise FragmentDeclinedError
        with Reservation("the rows of a scan", 3 * sum(map(len, encoded))):
            responses = [msgspec.msgpack.decode(data, type=FragmentResponse) for data in encoded]
            self._unread = [(np.array(indexes), times) for each in responses for indexes, times in each.unread]
            is_small = not (is_continued or self._unread) and sum(map(len, encoded)) <= SMALL_RESPONSE_SHARE * bytes_max
            selection = self._scan.devices.selection
            self._chunk_size = selection.grown_chunk(CHUNK_DEVICES_MAX) if is_small else self._safe_chunk_size()
            for response in responses:
                self._collect_edges(response)
            if (batch := deserialize_together([each.rows for each in responses])) is None:
                return None
            batch = by_device_and_time(batch) if TIME in fragment.outputs else batch
        return renumber_devices(batch, leaders)

    def _collect_edges(self, response: FragmentResponse) -> None:
        if self._scan.edges is not None and response.edges is not None:
            for batch in deserialize_table(response.edges).to_batches():
                self._scan.edges.add(renumber_devices(batch, self._chunk))


def renumber_devices(batch: pa.RecordBatch, numbers: Int64Array) -> pa.RecordBatch:
    """Replace each device i in the first column of a batch with `numbers[i]`."""
    if len(numbers) and (np.diff(numbers) == 1).all():  # adding is several times faster than looking up
        if not (first := numbers.item(0)):
            return batch
        shifted = np.asarray(column_of(batch[DEVICE]).values) + first
        return batch.set_column(0, DEVICE, integer_array(shifted, ClientType.INT32))
    return batch.set_column(0, DEVICE, integer_array(numbers, ClientType.INT32).take(batch[DEVICE]))


def by_device_and_time(batch: pa.RecordBatch) -> pa.RecordBatch:
    """Sort the rows, so that a small result has the same order however the data is distributed."""
    devices, times = to_int64(batch[DEVICE]), to_int64(batch[TIME])
    steps = np.diff(devices)
    if ((steps > 0) | ((steps == 0) & (times[1:] > times[:-1]))).all():
        return batch
    return batch.take(integer_array(device_time_order(devices, times)))
