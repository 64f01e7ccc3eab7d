"""Translates between the point requests of the previous release and `Scan`, `Aggregate` and `Latest`.

That release has six requests, whose names begin with a capital letter on the wire. Its responses for sets of devices
and for cursors have the current format, so only those for individual series are translated.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import msgspec

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.errors import CorruptData, check
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.packing import join, pack, pack_columns, split
from iotdb_cluster.query import codec
from iotdb_cluster.query.devices.series_reads import (
    Point,
    scan_parts,
    series_of_parts,
    split_points,
    split_states,
    state_parts,
    without_rounding,
)
from iotdb_cluster.query.requests import Aggregate, DevicePart, Latest, Needs, PointRequest, Scan, SeriesInfo

PART_FIELDS = 10  # the leading fields of `DevicePart` that the previous release has


class _PreviousRequest(msgspec.Struct, array_like=True, tag=lambda name: name.removeprefix("_")):
    """The JSON header of a point request of the previous release. Windows follow it as two buffers."""


class _OpenScan(_PreviousRequest):
    series: list[SeriesInfo]
    low: int
    high: int
    ascending: bool
    batch_rows: int


class _Aggregate(_PreviousRequest):
    series: list[SeriesInfo]
    needs: list[int]


class _Last(_PreviousRequest):
    series: list[SeriesInfo]
    low: int


class _Nearest(_PreviousRequest):
    series: list[SeriesInfo]
    time: int
    low: int
    high: int


class _ScanDevices(_PreviousRequest):
    parts: tuple[DevicePart, ...]
    intervals: tuple[tuple[int, int], ...]
    bytes_max: int
    rows_each: int


class _AggregateDevices(_PreviousRequest):
    parts: tuple[DevicePart, ...]
    with_times: bool
    latest: bool


_DECODER = msgspec.json.Decoder(_OpenScan | _Aggregate | _Last | _Nearest | _ScanDevices | _AggregateDevices)


# --- sending ----------------------------------------------------------------------------------------------------------


def encode_request(request: PointRequest) -> bytes:
    """Encode a request for a node that may run the previous release."""
    check(not any(part.computed for part in request.parts), "the previous release cannot aggregate expressions")
    parts: Any = [msgspec.structs.astuple(part)[:PART_FIELDS] for part in request.parts]
    header: _PreviousRequest
    windows: Sequence[Any] = ()
    if isinstance(request, Aggregate):
        header, windows = _AggregateDevices(parts, request.with_times, False), (request.starts, request.ends)
    elif isinstance(request, Latest):
        # That release's latest-point search has no upper bound and does not round, so other cases use first and last
        # values.
        latest = request.high == INT64_MAX and not request.earliest and without_rounding(request.parts) == request.parts
        header, windows = _AggregateDevices(parts, True, latest), ([request.low], [request.high])
    elif request.batch_rows:
        header = _OpenScan(series_of_parts(request.parts), *request.span, request.ascending, request.batch_rows)
    else:
        header = _ScanDevices(parts, request.intervals, request.bytes_max, request.rows_per_device)
    return join(msgspec.json.encode(header), codec.pack_windows(windows))


# --- serving ----------------------------------------------------------------------------------------------------------


class DecodedRequest(NamedTuple):
    """A decoded message: its point requests, and a function that encodes their results for the sender's release."""

    requests: tuple[PointRequest, ...]
    respond: Callable[[Sequence[Any], Counter[str] | None], bytes]


def decode_request(data: bytes | memoryview) -> DecodedRequest:
    """Decode a request of this or the previous release. Raises CorruptData."""
    text, buffers = split(data)
    if not bytes(text[2:3]).isupper():
        return _with_current_response(codec.decode_request(data), compact=True)
    try:
        return _translate(_DECODER.decode(text), codec.unpack_windows(buffers))
    except (IndexError, ValueError, msgspec.DecodeError) as error:
        raise CorruptData(f"a packed request is corrupt: {error!r}") from None


def _with_current_response(request: PointRequest, *, compact: bool = False) -> DecodedRequest:
    return DecodedRequest(
        (request,), lambda results, counters: codec.encode_response(request, results[0], counters, compact=compact)
    )


def _translate(header: Any, windows: list[Int64Array]) -> DecodedRequest:
    match header:
        case _OpenScan(series, low, high, ascending, batch_rows):
            return _with_current_response(
                Scan(scan_parts(series), ((low, high),), batch_rows=batch_rows, ascending=ascending)
            )
        case _ScanDevices(parts, intervals, bytes_max, rows_each):
            return _with_current_response(Scan(parts, intervals, bytes_max, rows_each))
        case _AggregateDevices(parts, _, True):
            return _with_current_response(Latest(without_rounding(parts), int(windows[0][0])))
        case _AggregateDevices(parts, with_times):
            return _with_current_response(Aggregate(parts, with_times, windows[0], windows[1]))
        case _Aggregate(series, needs):
            return _series_states(series, list(map(Needs, needs)), windows[0], windows[1])
    return _series_points(header)


def _series_states(
    series: list[SeriesInfo], needs: list[Needs], starts: Int64Array, ends: Int64Array
) -> DecodedRequest:
    def respond(results: Sequence[Any], _: object) -> bytes:
        types = [item.type for item in series]
        headers, buffers = [], []
        for data_type, state in zip(types, split_states(results[0], types, needs, len(starts)), strict=True):
            present, columns = codec.state_columns(state)
            kinds, packed = pack_columns(columns)
            headers.append([int(data_type), present, kinds, 1, len(starts)])
            buffers += packed
        return pack(headers, buffers)

    return DecodedRequest((Aggregate(state_parts(series, needs), True, starts, ends),), respond)


def _series_points(header: _Last | _Nearest) -> DecodedRequest:
    output_indexes = {series: output_index for output_index, series in enumerate(dict.fromkeys(header.series))}
    parts = state_parts(list(output_indexes))
    if isinstance(header, _Last):
        requests = [Latest(without_rounding(parts), header.low)]
    else:
        requests = [Latest(parts, header.low, header.time), Latest(parts, header.time, header.high, earliest=True)]

    def respond(results: Sequence[Any], _: object) -> bytes:
        sides = [
            split_points(result, len(output_indexes), earliest=request.earliest)
            for request, result in zip(requests, results, strict=True)
        ]
        buffers: list[bytes] = []
        rows = [[_point_head(side[output_indexes[series]], buffers) for side in sides] for series in header.series]
        return pack([row[0] for row in rows] if isinstance(header, _Last) else rows, buffers)

    return DecodedRequest(tuple(requests), respond)


def _point_head(point: Point | None, buffers: list[bytes]) -> Any:
    """Return a point as JSON. A string is appended to `buffers`, and represented by a list with its index."""
    if point is None or not isinstance(point.value, bytes):
        return point
    buffers.append(point.value)
    return [point.time, [len(buffers) - 1]]
