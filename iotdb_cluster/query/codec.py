"""The wire format of point requests and their responses.

Both are packed messages (`packing`): a JSON head, and buffers for windows and columns. A response may end with one more
buffer, a JSON object of counters.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final, assert_never

import msgspec
import numpy as np

from iotdb_cluster.common.columns import Column, Int64Array, RowBatch
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.packing import (
    join,
    pack,
    pack_columns,
    pack_rows,
    split,
    unpack,
    unpack_columns,
    unpack_rows,
)
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.aggregation.device_states import StatesByKind
from iotdb_cluster.query.devices.pages import ScanPage
from iotdb_cluster.query.requests import (
    Aggregate,
    DevicePart,
    Latest,
    Needs,
    OpenScan,
    PointRequest,
    Pull,
    ReadPages,
    Request,
    RunFragment,
)
from iotdb_cluster.storage import DeviceRows
from iotdb_cluster.storage.rows.name_lists import decode_names
from iotdb_cluster.storage.statistics.states import Partials, States

type Buffers = list[memoryview]
_TIME_BITS = 0b110  # first_time and last_time in the mask of `_state_columns`
_STATE_FIELDS = ("count", "first_time", "last_time", "sum_hi", "sum_lo", "low", "high", "first", "last")
_COUNTERS_DECODER = msgspec.json.Decoder(dict[str, int])


# --- requests ---------------------------------------------------------------------------------------------------------
class _EncodedPart(DevicePart, frozen=True):
    """A `DevicePart` whose devices are still JSON, because a long list may have been decoded before."""

    devices: msgspec.Raw  # type: ignore[assignment]

    def part(self) -> DevicePart:
        database_id, visible_from, devices, *rest = msgspec.structs.astuple(self)
        return DevicePart(database_id, visible_from, decode_names(bytes(devices)), *rest)


class _EncodedAggregate(Aggregate, frozen=True, tag="aggregate"):
    parts: tuple[_EncodedPart, ...]


class _EncodedLatest(Latest, frozen=True, tag="latest"):
    parts: tuple[_EncodedPart, ...]


class _EncodedScan(msgspec.Struct, frozen=True, array_like=True, tag="scan"):
    """The one message for all kinds of `Scan`. The fields of the other kinds have their defaults."""

    parts: tuple[_EncodedPart, ...]
    intervals: tuple[tuple[int, int], ...]
    bytes_max: int = 0
    rows_per_device: int = 0
    batch_rows: int = 0
    ascending: bool = True
    fragment: bytes = b""
    keeps_sparse: bool = False

    def request(self, parts: tuple[DevicePart, ...]) -> ReadPages | OpenScan | RunFragment:
        if self.batch_rows:
            return OpenScan(parts, self.intervals, self.batch_rows, self.ascending)
        if self.fragment:
            return RunFragment(parts, self.intervals, self.bytes_max, self.fragment)
        return ReadPages(parts, self.intervals, self.bytes_max, self.rows_per_device, self.keeps_sparse)


_REQUEST_DECODER = msgspec.json.Decoder(
    _EncodedScan | _EncodedAggregate | _EncodedLatest, dec_hook=lambda *_: np.zeros(0, np.int64)
)


def _pack_windows(bounds: Sequence[Int64Array]) -> list[bytes]:
    return [np.ascontiguousarray(times, "<i8").tobytes() for times in bounds]


def _unpack_windows(buffers: Buffers) -> list[Int64Array]:
    return [np.frombuffer(buffer, "<i8").astype(np.int64) for buffer in buffers]


def encode_request(request: PointRequest) -> bytes:
    """Encode a point request, without the fields that only its routing needs."""
    # Without layers, which are its last field, a part keeps the bytes of cluster level 6.
    parts = [part if part.layers else msgspec.structs.astuple(part)[:-1] for part in request.parts]
    head: tuple[object, ...]
    buffers = []
    match request:
        case ReadPages():
            head = "scan", parts, request.intervals, request.bytes_max, request.rows_per_device, 0, True, b""
            head += (True,) if request.keeps_sparse else ()  # otherwise it keeps the bytes of cluster level 7
        case OpenScan():
            head = "scan", parts, request.intervals, 0, 0, request.batch_rows, request.ascending, b""
        case RunFragment():
            head = "scan", parts, request.intervals, request.bytes_max, 0, 0, True, request.fragment
        case Aggregate():
            head = "aggregate", parts, request.with_times, None, None  # the windows travel as buffers
            buffers = _pack_windows((request.starts, request.ends))
        case Latest():
            head = "latest", parts, request.low, request.high, request.earliest
        case _:
            assert_never(request)
    return join(msgspec.json.encode(head), buffers)


def decode_request(data: bytes | memoryview) -> PointRequest:
    """Decode a point request. Raises CorruptData if the bytes are not a request of this version."""
    try:
        head, buffers = split(data)
        request: _EncodedScan | _EncodedAggregate | _EncodedLatest = _REQUEST_DECODER.decode(head)
        parts = tuple(map(_EncodedPart.part, request.parts))
        if isinstance(request, Aggregate):
            starts, ends = _unpack_windows(buffers)
            return Aggregate(parts, request.with_times, starts, ends)
    except (TypeError, ValueError, msgspec.DecodeError) as error:
        raise CorruptData(f"a packed request is corrupt: {error!r}") from None
    if isinstance(request, Latest):
        return Latest(parts, request.low, request.high, request.earliest, request.any_series)
    return request.request(parts)


# --- responses --------------------------------------------------------------------------------------------------------
def _state_columns(state: Partials) -> tuple[int, list[Column]]:
    """Return a bit mask of the arrays that a state has, and these arrays as columns."""
    types = [DataType.INT64] * 3 + [DataType.DOUBLE] * 2 + [state.type] * 4
    present, columns = 0, []
    for bit, (name, kind) in enumerate(zip(_STATE_FIELDS, types, strict=True)):
        values = getattr(state, name)
        if values is not None:
            present |= 1 << bit
            columns.append(Column(kind, values))
    return present, columns


def _state_from_columns(kind: int, present: int, columns: Sequence[Column]) -> Partials:
    """Rebuild a state from the bit mask and the columns of `_state_columns`."""
    values = iter(columns)
    parts: dict[str, Any] = {
        name: next(values).values if present >> bit & 1 else None for bit, name in enumerate(_STATE_FIELDS)
    }
    if not present & _TIME_BITS:
        parts["first_time"] = parts["last_time"] = np.zeros(len(columns[0]), np.int64)
    return Partials(DataType(kind), **parts)


def _encode_batches(response: Sequence[RowBatch | None]) -> tuple[Any, list[bytes]]:
    heads: list[Any] = []
    buffers: list[bytes] = []
    for rows in response:
        types, new_buffers = pack_rows(rows) if rows is not None else (None, [])
        heads.append(types)
        buffers += new_buffers
    return heads, buffers


def _decode_batches(head: Any, buffers: Buffers) -> tuple[list[RowBatch | None], int]:
    batches: list[RowBatch | None] = []
    used = 0
    for types in head:
        if types is None:
            batches.append(None)
            continue
        rows, consumed = unpack_rows(types, buffers[used:])
        batches.append(rows)
        used += consumed
    return batches, used


def _encode_pages(response: Sequence[ScanPage]) -> tuple[Any, list[bytes]]:
    heads: list[Any] = []
    buffers: list[bytes] = []
    for page in response:
        columns = []
        if (rows := page.rows) is not None:
            columns = [Column(DataType.INT32, rows.devices.astype(np.int32, copy=False))]
            columns += [Column(DataType.INT64, rows.starts), Column(DataType.INT64, rows.times), *rows.columns]
        types, new_buffers = pack_columns(columns, keeps_sparse=page.keeps_sparse)
        heads.append([page.done, types])
        buffers += new_buffers
    return heads, buffers


def _decode_pages(head: Any, buffers: Buffers) -> tuple[list[ScanPage], int]:
    pages, used = [], 0
    for done, types in head:
        columns, consumed = unpack_columns(types, buffers[used : used + 3 * len(types)])
        used += consumed
        pages.append(ScanPage(done))
        if columns:
            devices, starts, times = (np.asarray(column.values) for column in columns[:3])
            pages[-1].rows = DeviceRows(devices, starts, times, columns[3:])
    return pages, used


def _encode_states(response: StatesByKind, *, with_times: bool = True) -> tuple[Any, list[bytes]]:
    heads: list[Any] = []
    buffers: list[bytes] = []
    for (kind, needs), states in response.items():
        present, columns = _state_columns(states.partials)
        if not with_times and Needs.ENDS not in needs:
            present, columns = present & ~_TIME_BITS, [columns[0], *columns[3:]]
        types, new_buffers = pack_columns([Column(DataType.INT64, states.keys), *columns])
        heads.append([int(kind), int(needs), present, types])
        buffers += new_buffers
    return heads, buffers


def _decode_states(head: Any, buffers: Buffers) -> tuple[StatesByKind, int]:
    response, used = {}, 0
    for kind, needs, present, types in head:
        (keys, *columns), consumed = unpack_columns(types, buffers[used:])
        used += consumed
        response[DataType(kind), Needs(needs)] = States(
            np.asarray(keys.values), _state_from_columns(kind, present, columns)
        )
    return response, used


def _keep_requested_end(request: Latest, response: StatesByKind) -> StatesByKind:
    """Keep only the first or only the last values, as requested: states must have the same arrays to be merged."""
    unused: dict[str, Any] = {"last" if request.earliest else "first": None}
    return {kind: States(states.keys, replace(states.partials, **unused)) for kind, states in response.items()}


# An encoder returns the head and the buffers, a decoder the result and the number of buffers that it used.
_RESPONSE_CODECS: Final[dict[type[Any], tuple[Callable[..., Any], Callable[..., Any]]]] = {
    Pull: (_encode_batches, _decode_batches),
    ReadPages: (_encode_pages, _decode_pages),
    RunFragment: (lambda encoded: ([], [encoded]), lambda _, buffers: (buffers[0], 1)),
    Aggregate: (_encode_states, _decode_states),
    Latest: (_encode_states, _decode_states),
}


def encode_response(request: Request, result: Any, counters: Counter[str] | None = None) -> bytes:
    """Encode the result of a request, with the counters of what was read for it."""
    if isinstance(request, Aggregate):
        head, buffers = _encode_states(result, with_times=request.with_times)
    else:
        head, buffers = _RESPONSE_CODECS[type(request)][0](
            _keep_requested_end(request, result) if isinstance(request, Latest) else result
        )
    return pack(head, [*buffers, msgspec.json.encode(dict(counters))] if counters else buffers)


def decode_response(request: Request, data: bytes | memoryview, counters: Counter[str] | None = None) -> Any:
    """Decode a response and add its counters to `counters`. Raises CorruptData."""
    head, buffers = unpack(data)
    try:
        result, used = _RESPONSE_CODECS[type(request)][1](head, buffers)
        if counters is not None and used < len(buffers):
            counters.update(_COUNTERS_DECODER.decode(buffers[used]))
    except (IndexError, KeyError, TypeError, ValueError, msgspec.DecodeError) as error:
        raise CorruptData(f"a packed response of {type(request).__name__} is corrupt: {error!r}") from None
    return _keep_requested_end(request, result) if isinstance(request, Latest) else result
