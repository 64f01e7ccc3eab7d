"""Decodes the payload of a message under a rule into flat records, one for each row."""

from __future__ import annotations

import json
import re
from typing import Any, TypeAlias

import msgspec

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import TABLE_NAME_CHARS_MAX
from iotdb_cluster.common.nested_json import flatten

DEPTH_MAX = 8  # deeper objects are stored as JSON text
ROWS_MAX = 10_000
REPETITION_MAX = 64  # the values that the rows of a list inherit may take this many times the payload's size
BARE_KEY = "value"
NUMBER = re.compile(r"[-+]?(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:[eE][-+]?[0-9]++)?")
Record: TypeAlias = dict[str, Any]

_CONTROL = re.compile(r"[\x00-\x08\x0e-\x1a]")
# The closing quote is optional, so that an unfinished string is scanned only once.
_STRING_OR_NAN = re.compile(r'("(?>[^"\\]++|\\.)*+"?)|-?\bnan\b', re.IGNORECASE | re.DOTALL)
_WORDS = {"true": True, "false": False, "nan": None, "": None}
_CONTAINERS = frozenset((dict, list))
_decode_json = msgspec.json.Decoder().decode


def invalid_payload(reason: str) -> CallerError:
    return CallerError(Status.ILLEGAL_PARAMETER, reason)


def read_records(payload: bytes, time_path: str) -> list[Record]:
    """Return the records of a payload. A bare value has the key `BARE_KEY`. Raises CallerError."""
    try:
        document = _decode(payload)
        if isinstance(document, dict):
            objects = [document]
        elif isinstance(document, list) and dict in map(type, document):
            objects = [item if isinstance(item, dict) else {BARE_KEY: item} for item in _limited(document)]
        else:
            objects = [{BARE_KEY: document}]
        if "." not in time_path:
            return list(map(_flat, objects))
        return _limited([record for item in objects for record in _readings(item, time_path)])
    except RecursionError:
        raise invalid_payload("the payload is nested too deeply") from None


def _limited(rows: list[Any]) -> list[Any]:
    if len(rows) > ROWS_MAX:
        raise invalid_payload(f"the message has more than {ROWS_MAX:,} rows: split it")
    return rows


def _decode(payload: bytes) -> Any:
    try:
        return _decode_json(payload)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return _decode_leniently(payload)


def _decode_leniently(payload: bytes) -> Any:
    """Decode plain text, or JSON with NaN, a byte order mark or the terminator of a C string."""
    try:
        text = payload.decode("utf-8-sig").rstrip("\0").strip()
    except UnicodeDecodeError:
        text = None
    if text is None or _CONTROL.search(text):
        raise invalid_payload("the payload is binary: send JSON or text in UTF-8")
    if not text.startswith(("{", "[")):
        return float(text) if NUMBER.fullmatch(text) else _WORDS.get(text.lower(), text)
    if "nan" in text.lower():  # firmware that prints a failed reading writes nan, -nan or NaN
        text = _STRING_OR_NAN.sub(lambda match: match[1] or "null", text)
    try:
        document = json.loads(text, strict=False)
        json.dumps(document, ensure_ascii=False).encode()  # raises for half a surrogate pair
    except ValueError as error:
        raise invalid_payload(f"the payload is not valid JSON ({error})") from None
    return document


def _flat(document: Record) -> Record:
    if _CONTAINERS.isdisjoint(map(type, document.values())):
        return document
    return flatten(document, depth_max=DEPTH_MAX, name_chars_max=TABLE_NAME_CHARS_MAX)[0]


def _readings(document: Record, time_path: str) -> list[Record]:
    """Flatten an object. If the time's path leads through a list, each item is a record with the other keys too."""
    keys = time_path.split(".")
    parent = document
    for depth, key in enumerate(keys[:-1], 1):
        child = parent.get(key)
        if isinstance(child, list) and child and not keys[depth].isdecimal():
            size = len(msgspec.json.encode(document))
            del parent[key]
            inherited = _flat(document)
            if len(msgspec.json.encode(inherited)) * len(child) > REPETITION_MAX * size:
                raise invalid_payload(f"each item of '{key}' would repeat too much of the message: send fewer at once")
            path = ".".join(keys[:depth])
            return [inherited | _flat({path: item}) for item in _limited(child)]
        if not isinstance(child, dict):
            break
        parent = child
    return [_flat(document)]
