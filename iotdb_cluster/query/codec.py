"""The wire format of point requests and their responses.

Both are packed messages (`packing`): a JSON head, and buffers for windows and columns. A response may end with one more
buffer, a JSON object of counters.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final, TypeAlias

import msgspec
import numpy as np

from iotdb_cluster.common.columns import Column, DataType, Int64Array, RowBatch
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
from iotdb_cluster.query.device_pages import Page
from iotdb_cluster.query.device_states import StatesByKind
from iotdb_cluster.query.requests import Aggregate, Latest, Needs, PointRequest, Pull, Request, Scan
from iotdb_cluster.storage import DeviceRows
from iotdb_cluster.storage.statistics.states import Partials, States

Buffers: TypeAlias = list[memoryview]
_PARTS = ("count", "first_time", "last_time", "sum_hi", "sum_lo", "low", "high", "first", "last")
# Windows are null in the head, because they travel as buffers.
_REQUEST_ENCODER = msgspec.json.Encoder(enc_hook=lambda _: None)
_REQUEST_DECODER = msgspec.json.Decoder(PointRequest, dec_hook=lambda *_: np.zeros(0, np.int64))
_COUNTERS_DECODER = msgspec.json.Decoder(dict[str, int])


# --- requests ---------------------------------------------------------------------------------------------------------
def pack_windows(bounds: Sequence[Int64Array]) -> list[bytes]:
    return [np.ascontiguousarray(times, "<i8").tobytes() for times in bounds]


def unpack_windows(buffers: Buffers) -> list[Int64Array]:
    return [np.frombuffer(buffer, "<i8").astype(np.int64) for buffer in buffers]


def encode_request(request: PointRequest) -> bytes:
    windows = (request.starts, request.ends) if isinstance(request, Aggregate) else ()
    return join(_REQUEST_ENCODER.encode(request), pack_windows(windows))


def decode_request(data: bytes | memoryview) -> PointRequest:
    """Decode a point request. Raises CorruptData if the bytes are not a request of this version."""
    try:
        text, buffers = split(data)
        request: PointRequest = _REQUEST_DECODER.decode(text)
        if isinstance(request, Aggregate):
            starts, ends = unpack_windows(buffers)
            return msgspec.structs.replace(request, starts=starts, ends=ends)
    except (TypeError, ValueError, msgspec.DecodeError) as error:
        raise CorruptData(f"a packed request is corrupt: {error!r}") from None
    return request


# --- responses --------------------------------------------------------------------------------------------------------
def state_columns(part: Partials) -> tuple[int, list[Column]]:
    """Return a bit mask of the arrays that a state has, and these arrays as columns."""
    kinds = [DataType.INT64] * 3 + [DataType.DOUBLE] * 2 + [part.type] * 4
    there, columns = 0, []
    for at, (name, kind) in enumerate(zip(_PARTS, kinds, strict=True)):
        values = getattr(part, name)
        if values is not None:
            there |= 1 << at
            columns.append(Column(kind, values))
    return there, columns


def _partials(kind: int, there: int, columns: Sequence[Column]) -> Partials:
    """Rebuild a state from the bit mask and the columns of `state_columns`."""
    values = iter(columns)
    parts: dict[str, Any] = {name: next(values).values if there >> at & 1 else None for at, name in enumerate(_PARTS)}
    return Partials(DataType(kind), **parts)


def _encode_batches(answer: Sequence[RowBatch | None]) -> tuple[Any, list[bytes]]:
    heads: list[Any] = []
    buffers: list[bytes] = []
    for rows in answer:
        kinds, more = pack_rows(rows) if rows is not None else (None, [])
        heads.append(kinds)
        buffers += more
    return heads, buffers


def _decode_batches(head: Any, buffers: Buffers) -> tuple[list[RowBatch | None], int]:
    out: list[RowBatch | None] = []
    at = 0
    for kinds in head:
        if kinds is None:
            out.append(None)
            continue
        rows, taken = unpack_rows(kinds, buffers[at:])
        out.append(rows)
        at += taken
    return out, at


def _encode_pages(answer: Sequence[Page]) -> tuple[Any, list[bytes]]:
    heads: list[Any] = []
    buffers: list[bytes] = []
    for page in answer:
        columns = []
        if (rows := page.rows) is not None:
            columns = [Column(DataType.INT32, rows.devices.astype(np.int32, copy=False))]
            columns += [Column(DataType.INT64, rows.starts), Column(DataType.INT64, rows.times), *rows.columns]
        kinds, more = pack_columns(columns)
        heads.append([page.done, kinds])
        buffers += more
    return heads, buffers


def _decode_pages(head: Any, buffers: Buffers) -> tuple[list[Page], int]:
    pages, used = [], 0
    for done, kinds in head:
        columns, taken = unpack_columns(kinds, buffers[used : used + 3 * len(kinds)])
        used += taken
        pages.append(Page(done))
        if columns:
            devices, starts, times = (np.asarray(column.values) for column in columns[:3])
            pages[-1].rows = DeviceRows(devices, starts, times, columns[3:])
    return pages, used


def _encode_states(answer: StatesByKind) -> tuple[Any, list[bytes]]:
    heads: list[Any] = []
    buffers: list[bytes] = []
    for (kind, needs), states in answer.items():
        present, columns = state_columns(states.partials)
        kinds, more = pack_columns([Column(DataType.INT64, states.keys), *columns])
        heads.append([int(kind), int(needs), present, kinds])
        buffers += more
    return heads, buffers


def _decode_states(head: Any, buffers: Buffers) -> tuple[StatesByKind, int]:
    answer, used = {}, 0
    for kind, needs, present, kinds in head:
        (keys, *columns), taken = unpack_columns(kinds, buffers[used:])
        used += taken
        answer[DataType(kind), Needs(needs)] = States(np.asarray(keys.values), _partials(kind, present, columns))
    return answer, used


def _one_end(request: Latest, response: StatesByKind) -> StatesByKind:
    """Keep only the first or only the last values, as requested: states must have the same arrays to be merged."""
    unused: dict[str, Any] = {"last" if request.earliest else "first": None}
    return {kind: States(states.keys, replace(states.partials, **unused)) for kind, states in response.items()}


# An encoder returns the head and the buffers, a decoder the result and the number of buffers that it used.
_RESPONSES: Final[dict[type[Any], tuple[Callable[..., Any], Callable[..., Any]]]] = {
    Pull: (_encode_batches, _decode_batches),
    Scan: (_encode_pages, _decode_pages),
    Aggregate: (_encode_states, _decode_states),
    Latest: (_encode_states, _decode_states),
}


def _response_codec(request: Request) -> tuple[Callable[..., Any], Callable[..., Any]]:
    """Return the encoder and the decoder for the response to a request."""
    if isinstance(request, Scan) and request.fragment:
        return (lambda encoded: ([], [encoded])), (lambda _, buffers: (buffers[0], 1))
    return _RESPONSES[type(request)]


def encode_answer(request: Request, result: Any, counters: Counter[str] | None = None) -> bytes:
    """Encode the result of a request, with the counters of what was read for it."""
    head, buffers = _response_codec(request)[0](_one_end(request, result) if isinstance(request, Latest) else result)
    return pack(head, [*buffers, msgspec.json.encode(dict(counters))] if counters else buffers)


def decode_answer(request: Request, data: bytes | memoryview, counters: Counter[str] | None = None) -> Any:
    """Decode a response and add its counters to `counters`. Raises CorruptData."""
    head, buffers = unpack(data)
    try:
        result, used = _response_codec(request)[1](head, buffers)
        if counters is not None and used < len(buffers):
            counters.update(_COUNTERS_DECODER.decode(buffers[used]))
    except (IndexError, KeyError, TypeError, ValueError, msgspec.DecodeError) as error:
        raise CorruptData(f"a packed response of {type(request).__name__} is corrupt: {error!r}") from None
    return _one_end(request, result) if isinstance(request, Latest) else result
