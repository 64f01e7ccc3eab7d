"""Reads the JSON payloads that Apache IoTDB accepts by MQTT.

Only the structure is checked here. Names, types and values are interpreted by the write service.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from decimal import Decimal, InvalidOperation
from itertools import chain, repeat
from typing import Annotated, Any

import msgspec

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MAX, MIB
from iotdb_cluster.common.mqtt_counts import ValueCounts
from iotdb_cluster.common.mqtt_payloads import without_rule
from iotdb_cluster.rpc.handler import TextRow
from iotdb_cluster.rpc.ingest.caches import ComputedCache, decoded_bytes

EXPECTED_FORMAT = (
    'a topic without an MQTT rule expects line protocol, or JSON like {"device": "root.a.d1", '
    '"timestamp": 1700000000000, "measurements": ["x"], "values": [1.5]}'
)
NAMES_CACHED_BYTES_MAX = 4 * MIB
_TIMESTAMP_DIGITS_MAX = 19  # of a 64-bit integer; converting 1e999999999 would take minutes
# Numbers stay text, so that the type of their series decides how they are rounded.
_DECODER = json.JSONDecoder(parse_int=str, parse_float=str, parse_constant=str)


class _RowObject(msgspec.Struct, gc=False):
    """A JSON object with one row. Its lists stay encoded, so that those of all rows can be decoded together."""

    device: str
    timestamp: Annotated[int, msgspec.Meta(ge=0, le=INT64_MAX)]
    measurements: msgspec.Raw
    values: msgspec.Raw
    timestamps: msgspec.Raw = msgspec.Raw()


_ROWS_DECODER = msgspec.json.Decoder(list[_RowObject])


@dataclass(slots=True)
class ParsedPayload:
    """The usable rows of a message, and the first reason why some of it is unusable.

    `partial` has the values of the rows with nulls or invalid values by index, and `unused` those of what gave no row.
    """

    rows: list[TextRow] = field(default_factory=list)
    error: CallerError | None = None
    partial: dict[int, ValueCounts] = field(default_factory=dict)
    unused: list[ValueCounts] = field(default_factory=list)

    def reject(self, reason: str, values: Any = None) -> None:
        """Record an object or a row that is unusable as a whole. It counts as one value, unless it has a list."""
        self.unused.append(ValueCounts(len(values) if isinstance(values, list) and values else 1))
        self.add_error(reason)

    def add_error(self, reason: str) -> None:
        self.error = self.error or CallerError(Status.ILLEGAL_PARAMETER, f"{reason}: {EXPECTED_FORMAT}")


def read_points(payload: bytes) -> ParsedPayload:
    """Parse a JSON message into rows. An invalid object, row or value does not affect the others."""
    if payload.startswith(b"[") and payload.isascii() and (rows := _plain_rows(payload)):
        return ParsedPayload(rows)
    points = ParsedPayload()
    try:
        document = _DECODER.decode(payload.decode(json.detect_encoding(payload), "surrogatepass"))
    except (ValueError, RecursionError) as error:
        points.reject(f"the payload is not JSON or line protocol ({error})")
        document = []
    items = document if isinstance(document, list) else [document]
    for item in items:
        _read_object(item, points)
    if points.error is not None and not points.rows:
        points.error = without_rule(points.error, payload, has_other_format=any(map(_is_meant_for_tree, items)))
    return points


def _is_meant_for_tree(item: Any) -> bool:
    if not isinstance(item, dict):
        return False
    device = item.get("device")
    return (isinstance(device, str) and device.startswith("root.")) or {"measurements", "values"} <= item.keys()


def _plain_rows(payload: bytes) -> list[TextRow] | None:
    """Convert a list of JSON objects to rows in bulk. Return None unless each is one valid row of plain values."""
    try:
        objects = map(msgspec.structs.astuple, _ROWS_DECODER.decode(payload))
        devices, times, name_lists, value_lists, time_lists = zip(*objects, strict=True)
        if any(time_lists) or not all(map(str.startswith, devices, repeat("root."))):
            return None
        if name_lists.count(name_lists[0]) == len(name_lists):
            names = [_cached_names[bytes(name_lists[0])]] * len(name_lists)
        else:
            names = list(map(_cached_names.__getitem__, map(bytes, name_lists)))
        values = _decode_values(value_lists)
    except msgspec.MsgspecError, ValueError, RecursionError:  # `_read_object` reports what is wrong
        return None
    is_complete = list(map(len, names)) == list(map(len, values))
    return list(map(TextRow, devices, names, values, times)) if is_complete else None


def _decode_names(encoded: bytes) -> tuple[str, ...]:
    names = msgspec.json.decode(encoded, type=tuple[str, ...])
    if not 0 < len(names) == len(set(names)):
        raise ValueError("there is no measurement, or one is repeated")
    return names


_cached_names = ComputedCache(_decode_names, decoded_bytes, NAMES_CACHED_BYTES_MAX)


def _decode_values(lists: Sequence[msgspec.Raw]) -> list[list[str]]:
    """Decode valid JSON lists of plain values, with numbers as text. Raises ValueError for any other JSON value."""
    compact = b";".join(lists).translate(None, b" \t\r\n")
    if compact.translate(None, b"0123456789.,+-eE") + b";" == b"[];" * len(lists) and b"[]" not in compact:
        return list(map(str.split, compact[1:-1].decode().split("];["), repeat(",")))
    rows: list[list[str]] = _DECODER.decode(f"[{b','.join(lists).decode()}]")
    if set(map(type, rows)) != {list} or not _are_plain(list(chain.from_iterable(rows))):
        raise ValueError("a value is neither a number nor a plain string")
    return rows


def _read_object(item: Any, points: ParsedPayload) -> None:
    if not isinstance(item, dict):
        points.reject("the payload is not an object")
        return
    device, names, values = item.get("device"), item.get("measurements"), item.get("values")
    times, rows = (item["timestamps"], values) if "timestamps" in item else ([item.get("timestamp")], [values])
    if names is None and values is None:
        points.reject("no rule matches the topic")
    elif not _is_text(device) or not str(device).startswith("root."):
        points.reject('"device" must be a path starting with "root."')
    elif not isinstance(names, list) or not names or not (_are_plain(names) or all(map(_is_text, names))):
        points.reject('"measurements" must be a list of names')
    elif not isinstance(times, list) or not isinstance(rows, list) or len(times) != len(rows):
        points.reject('"timestamps" and "values" must be lists of the same length')
    else:
        for time, row in zip(times, rows, strict=True):
            _read_row(str(device), names, time, row, points)


def _read_row(device: str, names: list[str], time: Any, row: Any, points: ParsedPayload) -> None:
    timestamp = _timestamp(time)
    if timestamp is None:
        points.reject(f"{str(time)[:40]!r} is not a timestamp", row)
        return
    if not isinstance(row, list) or len(row) != len(names):
        points.reject(f"a row must have one value for each of {len(names)} measurements", row)
        return
    if _are_plain(row) and len(set(names)) == len(names):
        points.rows.append(TextRow(device, tuple(names), row, timestamp))
        return
    cells: dict[str, str] = {}
    repeated = 0  # values that a later one for their measurement replaces
    for name, value in zip(names, row, strict=True):
        if isinstance(value, bool) or _is_text(value):
            repeated += name in cells
            cells[name] = _literal(value)
        elif value is not None:
            points.add_error("a value must be a number, a string, true, false or null")
    counts = ValueCounts(len(row) - row.count(None) - repeated, row.count(None), repeated)
    if not cells:
        points.unused.append(counts)
    else:
        points.partial[len(points.rows)] = counts
        points.rows.append(TextRow(device, tuple(cells), list(cells.values()), timestamp))


def _are_plain(values: list[Any]) -> bool:
    """Return whether all values are numbers or ASCII strings without quotes, which need no further check."""
    try:
        joined = "".join(values)
    except TypeError:
        return False
    return joined.isascii() and "'" not in joined and '"' not in joined


def _is_text(value: Any) -> bool:
    """Return whether a value is a string without lone surrogates, which JSON allows but UTF-8 cannot encode."""
    return isinstance(value, str) and (value.isascii() or value.encode(errors="replace").decode() == value)


def _timestamp(text: Any) -> int | None:
    """Return the integer part of a JSON number, as Apache IoTDB does."""
    if not isinstance(text, str):
        return None
    if text.isdecimal() and len(text) <= _TIMESTAMP_DIGITS_MAX:
        return int(text)
    try:
        number = Decimal(text)
    except InvalidOperation:
        return None
    return int(number) if number.is_finite() and number.adjusted() < _TIMESTAMP_DIGITS_MAX else None


def _literal(value: bool | str) -> str:
    """Spell a value as in an INSERT. One pair of outer quotes is removed later, so a string's own pair is doubled."""
    if isinstance(value, bool):
        return str(value).lower()
    quoted = len(value) >= 2 and value[0] == value[-1] and value[0] in "'\""
    return f"'{value}'" if quoted else value
