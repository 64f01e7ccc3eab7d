"""Requests of points and their answers as bytes, for the wire between the coordinator and the groups that answer.

Both are packed messages (`packing`): a head that JSON can say, for a request `[kind, ...]`, and buffers for what is
long: windows, columns, texts. A request decodes to an equal request (`Aggregate` to one with equal arrays), an answer
to an equal answer. Kinds are the names of the classes, so that a kind that a program does not know is refused by name.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import groupby
from typing import Any, Final, TypeAlias

import msgspec
import numpy as np

from iotdb_cluster.common.columns import Column, DataType, RowBatch
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.packing import (
    join,
    pack,
    pack_columns,
    pack_rows,
    split,
    typed,
    unpack,
    unpack_columns,
    unpack_rows,
)
from iotdb_cluster.query.device_pages import Page
from iotdb_cluster.query.device_states import States, StatesByKind
from iotdb_cluster.query.partials import Partials, concat, take
from iotdb_cluster.query.requests import (
    Aggregate,
    AggregateDevices,
    DevicePart,
    Last,
    Nearest,
    Needs,
    OfPoints,
    OpenScan,
    Point,
    Pull,
    Request,
    ScanDevices,
)
from iotdb_cluster.storage import DeviceRows

Buffers: TypeAlias = list[memoryview]
_PARTS = ("count", "first_time", "last_time", "sum_hi", "sum_lo", "low", "high", "first", "last")
_REQUEST: Final[Any] = OpenScan | Aggregate | Last | Nearest  # the requests for single series that data groups answer
_SCAN_DEVICES = msgspec.json.Decoder(ScanDevices)
_AGGREGATE_DEVICES = msgspec.json.Decoder(tuple[str, tuple[DevicePart, ...], bool, bool])


# --- requests ---------------------------------------------------------------------------------------------------------
def encode_request(request: Request) -> bytes:
    windows = (request.starts, request.ends) if isinstance(request, Aggregate | AggregateDevices) else ()
    buffers = [np.ascontiguousarray(one, "<i8").tobytes() for one in windows]
    if isinstance(request, ScanDevices | AggregateDevices):
        fields = msgspec.structs.astuple(request)
        return join(msgspec.json.encode([type(request).__name__, *fields[: len(fields) - len(windows)]]), buffers)
    head = msgspec.to_builtins(request, enc_hook=lambda _: None)
    for series in head[1] if isinstance(request, OfPoints) else ():
        if not series[-1]:  # `hidden`, which few have; nodes of release 0.2 pass over it
            series.pop()
    return pack(head[: len(head) - len(windows)], buffers)


def decode_request(data: bytes | memoryview) -> Request:
    """Raises CorruptData for bytes that are no request of this version."""
    try:
        text, buffers = split(data)
        windows = [np.frombuffer(buffer, "<i8").astype(np.int64) for buffer in buffers]
        # The lists of devices are long: they are parsed and checked in one pass.
        if bytes(text[:14]) == b'["ScanDevices"':
            return _SCAN_DEVICES.decode(text)
        if bytes(text[:19]) == b'["AggregateDevices"':
            _, parts, with_times, latest = _AGGREGATE_DEVICES.decode(text)
            return AggregateDevices(parts, with_times, latest, *windows)
        request: Request = typed([*unpack(data)[0], *windows], _REQUEST)
    except (TypeError, ValueError, msgspec.DecodeError) as error:
        raise CorruptData(f"a packed request is corrupt: {error!r}") from None
    return request


# --- answers ----------------------------------------------------------------------------------------------------------
def _point_head(point: Point | None, buffers: list[bytes]) -> Any:
    """A text is kept in a buffer, and its head is the buffer's number in a list."""
    if point is None:
        return None
    if isinstance(point.value, bytes):
        buffers.append(point.value)
        return [point.time, [len(buffers) - 1]]
    return [point.time, point.value]


def _point(head: Any, buffers: Buffers) -> Point | None:
    if head is None:
        return None
    time, value = head
    return Point(time, bytes(buffers[value[0]]) if isinstance(value, list) else value)


def _partials_columns(part: Partials) -> tuple[int, list[Column]]:
    """(which parts there are, as bits; their columns)."""
    kinds = [DataType.INT64] * 3 + [DataType.DOUBLE] * 2 + [part.type] * 4
    there, columns = 0, []
    for at, (name, kind) in enumerate(zip(_PARTS, kinds, strict=True)):
        values = getattr(part, name)
        if values is not None:
            there |= 1 << at
            columns.append(Column(kind, values))
    return there, columns


def _partials(kind: int, there: int, columns: Sequence[Column]) -> Partials:
    values = iter(columns)
    parts: dict[str, Any] = {name: next(values).values if there >> at & 1 else None for at, name in enumerate(_PARTS)}
    return Partials(DataType(kind), **parts)


def _encode_batches(answer: Sequence[RowBatch | None]) -> bytes:
    heads: list[Any] = []
    buffers: list[bytes] = []
    for rows in answer:
        kinds, more = pack_rows(rows) if rows is not None else (None, [])
        heads.append(kinds)
        buffers += more
    return pack(heads, buffers)


def _decode_batches(head: Any, buffers: Buffers) -> list[RowBatch | None]:
    out: list[RowBatch | None] = []
    at = 0
    for kinds in head:
        if kinds is None:
            out.append(None)
            continue
        rows, taken = unpack_rows(kinds, buffers[at:])
        out.append(rows)
        at += taken
    return out


def _encode_partials(answer: Sequence[Partials]) -> bytes:
    """Neighbours of one type, with the same parts over equally many windows, stand in one set of columns."""
    heads: list[Any] = []
    buffers: list[bytes] = []
    for _, run in groupby(answer, _kind_of):
        parts = list(run)
        there, columns = _partials_columns(concat(parts))
        kinds, more = pack_columns(columns)
        heads.append([int(parts[0].type), there, kinds, len(parts), len(parts[0])])
        buffers += more
    return pack(heads, buffers)


def _kind_of(part: Partials) -> tuple[Any, ...]:
    return (part.type, len(part), *(getattr(part, name) is None for name in _PARTS))


def _decode_partials(head: Any, buffers: Buffers) -> list[Partials]:
    out: list[Partials] = []
    at = 0
    for kind, there, kinds, count, windows in head:
        columns, taken = unpack_columns(kinds, buffers[at:])
        at += taken
        whole = _partials(kind, there, columns)
        if len(whole) != count * windows:
            raise ValueError(f"{len(whole)} states of {count} series over {windows} windows")
        out += [whole] if count == 1 else [take(whole, slice(n * windows, (n + 1) * windows)) for n in range(count)]
    return out


def _encode_points(answer: Sequence[Point | None]) -> bytes:
    buffers: list[bytes] = []
    return pack([_point_head(point, buffers) for point in answer], buffers)


def _decode_points(head: Any, buffers: Buffers) -> list[Point | None]:
    return [_point(one, buffers) for one in head]


def _encode_pairs(answer: Sequence[tuple[Point | None, Point | None]]) -> bytes:
    buffers: list[bytes] = []
    heads = [[_point_head(before, buffers), _point_head(after, buffers)] for before, after in answer]
    return pack(heads, buffers)


def _decode_pairs(head: Any, buffers: Buffers) -> list[tuple[Point | None, Point | None]]:
    return [(_point(before, buffers), _point(after, buffers)) for before, after in head]


def _encode_pages(answer: Sequence[Page]) -> bytes:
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
    return pack(heads, buffers)


def _decode_pages(head: Any, buffers: Buffers) -> list[Page]:
    pages, used = [], 0
    for done, kinds in head:
        columns, taken = unpack_columns(kinds, buffers[used : used + 3 * len(kinds)])
        used += taken
        pages.append(Page(done))
        if columns:
            devices, starts, times = (np.asarray(column.values) for column in columns[:3])
            pages[-1].rows = DeviceRows(devices, starts, times, columns[3:])
    return pages


def _encode_states(answer: StatesByKind) -> bytes:
    heads: list[Any] = []
    buffers: list[bytes] = []
    for (kind, needs), states in answer.items():
        present, columns = _partials_columns(states.partials)
        kinds, more = pack_columns([Column(DataType.INT64, states.keys), *columns])
        heads.append([int(kind), int(needs), present, kinds])
        buffers += more
    return pack(heads, buffers)


def _decode_states(head: Any, buffers: Buffers) -> StatesByKind:
    answer, used = {}, 0
    for kind, needs, present, kinds in head:
        (keys, *columns), taken = unpack_columns(kinds, buffers[used:])
        used += taken
        answer[DataType(kind), Needs(needs)] = States(np.asarray(keys.values), _partials(kind, present, columns))
    return answer


_ANSWERS: Final[dict[type[Any], tuple[Callable[[Any], bytes], Callable[[Any, Buffers], Any]]]] = {
    Pull: (_encode_batches, _decode_batches),
    Aggregate: (_encode_partials, _decode_partials),
    Last: (_encode_points, _decode_points),
    Nearest: (_encode_pairs, _decode_pairs),
    ScanDevices: (_encode_pages, _decode_pages),
    AggregateDevices: (_encode_states, _decode_states),
}


def encode_answer(request: Request, answer: Any) -> bytes:
    """The answer of a request, of the type that the request's class names."""
    return _ANSWERS[type(request)][0](answer)


def decode_answer(request: Request, data: bytes | memoryview) -> Any:
    """The inverse of `encode_answer`. Raises CorruptData for bytes that are no such answer."""
    head, buffers = unpack(data)
    try:
        return _ANSWERS[type(request)][1](head, buffers)
    except (IndexError, KeyError, TypeError, ValueError) as error:
        raise CorruptData(f"a packed response of {type(request).__name__} is corrupt: {error!r}") from None
