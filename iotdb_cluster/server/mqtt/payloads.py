"""Reads the JSON payloads that Apache IoTDB accepts by MQTT.

Only the structure is checked here. Names, types and values are interpreted by the write service.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from decimal import Decimal, InvalidOperation
from itertools import chain, groupby, repeat
from operator import contains, itemgetter
from typing import Any

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.rpc.handler import TextRow

EXPECTED_FORMAT = (
    'expected {"device": "root.a.d1", "timestamp": 1700000000000, "measurements": ["x"], "values": [1.5]}, the same '
    'with "timestamps" and a list of values for each, or a list of such objects'
)
_TIMESTAMP_DIGITS_MAX = 19  # of a 64-bit integer; converting 1e999999999 would take minutes
# Numbers stay text, so that the type of their series decides how they are rounded.
_DECODER = json.JSONDecoder(parse_int=str, parse_float=str, parse_constant=str)
_row_fields = itemgetter("device", "measurements", "values", "timestamp")


@dataclass(slots=True)
class ParsedPayload:
    """The usable rows of a message, and the first reason why some of it is unusable."""

    rows: list[TextRow] = field(default_factory=list)
    error: CallerError | None = None

    def reject(self, reason: str) -> None:
        self.error = self.error or CallerError(Status.ILLEGAL_PARAMETER, f"{reason}: {EXPECTED_FORMAT}")


def read_points(payload: bytes) -> ParsedPayload:
    """Parse a JSON message into rows. An invalid object, row or value does not affect the others."""
    points = ParsedPayload()
    try:
        document = _DECODER.decode(payload.decode(json.detect_encoding(payload), "surrogatepass"))
    except (ValueError, RecursionError) as error:
        points.reject(f"the payload is not JSON or line protocol ({error})")
        return points
    if isinstance(document, list) and (rows := _plain_rows(document)):
        return ParsedPayload(rows)
    for item in document if isinstance(document, list) else [document]:
        _read_object(item, points)
    return points


def _plain_rows(items: list[Any]) -> list[TextRow] | None:
    """Convert a list of JSON objects to rows in bulk. Return None unless each is one valid row of plain values."""
    try:
        devices, names, values, times = zip(*map(_row_fields, items), strict=True)
        if set(map(type, names + values)) != {list} or any(map(contains, items, repeat("timestamps"))):
            return None
        measurements = list(map(tuple, names))
        is_plain = (
            all(
                row_names and _are_plain(row_names) and len(set(row_names)) == len(row_names)
                for row_names, _ in groupby(names)
            )
            and list(map(len, names)) == list(map(len, values))
            and _are_plain(list(chain(devices, *values)))
            and all(map(str.startswith, devices, repeat("root.")))
            and "".join(times).isdecimal()
            and max(map(len, times)) <= _TIMESTAMP_DIGITS_MAX
        )
        return list(map(TextRow, devices, measurements, values, map(int, times))) if is_plain else None
    except (KeyError, TypeError, ValueError):  # `_read_object` reports what is wrong
        return None


def _read_object(item: Any, points: ParsedPayload) -> None:
    if not isinstance(item, dict):
        points.reject("the payload is not an object")
        return
    device, names, values = item.get("device"), item.get("measurements"), item.get("values")
    times, rows = (item["timestamps"], values) if "timestamps" in item else ([item.get("timestamp")], [values])
    if not _is_text(device) or not str(device).startswith("root."):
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
        points.reject(f"{str(time)[:40]!r} is not a timestamp")
        return
    if not isinstance(row, list) or len(row) != len(names):
        points.reject(f"a row must have one value for each of {len(names)} measurements")
        return
    if _are_plain(row) and len(set(names)) == len(names):
        points.rows.append(TextRow(device, tuple(names), row, timestamp))
        return
    cells = {}
    for name, value in zip(names, row, strict=True):
        if isinstance(value, bool) or _is_text(value):
            cells[name] = _literal(value)
        elif value is not None:
            points.reject("a value must be a number, a string, true, false or null")
    if cells:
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
