"""Decodes the payload of a message under a rule into flat records, one for each row."""

from __future__ import annotations

import json
import re
from collections import Counter
from typing import Any

import msgspec

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.kept_messages import MissingRule
from iotdb_cluster.common.limits import TABLE_NAME_CHARS_MAX
from iotdb_cluster.common.nested_json import add_field, flatten

DEPTH_MAX = 8  # deeper objects are stored as JSON text
ROWS_MAX = 10_000
REPETITION_MAX = 64  # the values that the rows of a list inherit may take this many times the payload's size
BARE_KEY = "value"
NUMBER = re.compile(r"[-+]?(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:[eE][-+]?[0-9]++)?")
type Record = dict[str, Any]

_CONTROL = re.compile(r"[\x00-\x08\x0e-\x1a]")
# The closing quote is optional, so that an unfinished string is scanned only once.
_STRING_OR_NAN = re.compile(r'("(?>[^"\\]++|\\.)*+"?)|-?\bnan\b', re.IGNORECASE | re.DOTALL)
_CODE = re.compile(r"[-+]?0[0-9]+|[-+]?[0-9]{16,}")  # as a DOUBLE, it would lose digits
_WORDS = {"true": True, "false": False, "nan": None, "": None}
_CONTAINERS = frozenset((dict, list))
_decode_json = msgspec.json.Decoder().decode
_encode_json = msgspec.json.Encoder().encode


class RuleMismatch(CallerError):
    """The error of a well-formed record that a rule with other options could read."""


def rule_mismatch(reason: str) -> CallerError:
    return RuleMismatch(Status.ILLEGAL_PARAMETER, reason)


def invalid_payload(reason: str) -> CallerError:
    return CallerError(Status.ILLEGAL_PARAMETER, reason)


def read_records(payload: bytes, list_keys: list[str]) -> list[Record]:
    """Return the records of a payload; see `MqttRule.list_keys`. A bare value gets `BARE_KEY`. Raises CallerError."""
    try:
        document = _decode(payload)
        if isinstance(document, dict):
            objects = [document]
        elif isinstance(document, list) and dict in map(type, document):
            objects = [item if isinstance(item, dict) else {BARE_KEY: item} for item in _limited(document)]
        else:
            objects = [{BARE_KEY: document}]
        if len(list_keys) == 1:
            return list(map(_flat, objects))
        return _limited([record for item in objects for record in _expand(item, list_keys)])
    except RecursionError:
        raise invalid_payload("the payload is nested too deeply") from None


def storable_records(payload: bytes) -> list[Record]:
    """Return the records that a rule without options finds in a payload, or none if no rule could store a value."""
    try:
        records = read_records(payload, [""])
    except CallerError:
        return []
    return records if any(value is not None for record in records for value in record.values()) else []


def without_rule(cause: CallerError, payload: bytes, *, has_other_format: bool) -> CallerError:
    """Return the error for a payload that gave no row on a topic without a rule: `MissingRule`, if a rule would help.

    `has_other_format` says that it looks like a malformed line or row of the tree.
    """
    if not (records := storable_records(payload)):
        return cause
    error = MissingRule(cause, payload, len(records))
    error.is_doubtful = has_other_format or (len(records[0]) == 1 and type(records[0].get(BARE_KEY)) is str)
    return error


def _limited(rows: list[Any]) -> list[Any]:
    if len(rows) > ROWS_MAX:
        raise invalid_payload(f"the message has more than {ROWS_MAX:,} rows: split it")
    return rows


def _decode(payload: bytes) -> Any:
    try:
        document = _decode_json(payload)
    except msgspec.DecodeError, UnicodeDecodeError:
        return _decode_leniently(payload)
    if type(document) not in _CONTAINERS:
        return document
    # Of keys that an object repeats, the fast decoder keeps only the last, which leaves fewer colons.
    colons = payload.count(b":")
    if _outer_key_count(document) == colons or _encode_json(document).count(b":") == colons:
        return document
    return _decode_leniently(payload)


def _outer_key_count(document: Record | list[Any]) -> int:
    """Return the number of keys of an object, or of the objects in a list, without those of nested objects."""
    if isinstance(document, dict):
        return len(document)
    return sum([len(item) for item in document if type(item) is dict])


def _with_distinct_keys(members: list[tuple[str, Any]]) -> Record:
    """Return an object in which a repeated key has a numeric suffix."""
    record = dict(members)
    if len(record) == len(members):
        return record
    record = {}
    counts = Counter[str]()
    for key, value in members:
        counts[key] += 1
        add_field(record, key if counts[key] == 1 else f"{key}_{counts[key]}", value)
    return record


def _decode_leniently(payload: bytes) -> Any:
    """Decode plain text, or JSON with NaN, repeated keys, a byte order mark or the terminator of a C string."""
    try:
        text = payload.decode("utf-8-sig").rstrip("\0").strip()
    except UnicodeDecodeError:
        text = None
    if text is None or _CONTROL.search(text):
        raise invalid_payload("the payload is binary: send JSON or text in UTF-8")
    if not text.startswith(("{", "[")):
        is_number = NUMBER.fullmatch(text) and not _CODE.fullmatch(text)
        return float(text) if is_number else _WORDS.get(text.lower(), text)
    if "nan" in text.lower():  # firmware that prints a failed reading writes nan, -nan or NaN
        text = _STRING_OR_NAN.sub(lambda match: match[1] or "null", text)
    try:
        document = json.loads(text, strict=False, object_pairs_hook=_with_distinct_keys)
        json.dumps(document, ensure_ascii=False).encode()  # raises for half a surrogate pair
    except ValueError as error:
        raise invalid_payload(f"the payload is not valid JSON ({error})") from None
    return document


def _flat(document: Record) -> Record:
    if _CONTAINERS.isdisjoint(map(type, document.values())):
        return document
    return flatten(document, depth_max=DEPTH_MAX, name_chars_max=TABLE_NAME_CHARS_MAX)[0]


def _expand(document: Record, keys: list[str]) -> list[Record]:
    """Flatten an object. If the keys lead through a list, each item is a record with the object's other values too."""
    parent = document
    for depth, key in enumerate(keys[:-1], 1):
        child = parent.get(key)
        if isinstance(child, list) and child and not keys[depth].isdecimal():
            size = len(_encode_json(document))
            del parent[key]
            inherited = _flat(document)
            records = _item_records(_limited(child), ".".join(keys[:depth]), keys[depth:])
            if len(_encode_json(inherited)) * len(records) > REPETITION_MAX * size:
                raise invalid_payload(f"each item of '{key}' would repeat too much of the message: send fewer at once")
            return [_merged(inherited, record) for record in records]
        if not isinstance(child, dict):
            break
        parent = child
    return [_flat(document)]


def _item_records(items: list[Any], path: str, inner_keys: list[str]) -> list[Record]:
    """Return the records of the list at `path`. `inner_keys` may lead through further lists in its items."""
    if len(inner_keys) == 1:
        return [_flat({path: item}) for item in items]
    records = []
    for item in items:
        records += _expand({path: item}, [path, *inner_keys]) if isinstance(item, dict) else [_flat({path: item})]
        _limited(records)
    return records


def _merged(inherited: Record, record: Record) -> Record:
    merged = inherited | record
    if len(merged) < len(inherited) + len(record):  # a key with a dot has the name of a nested one
        for key in filter(record.__contains__, inherited):
            add_field(merged, key, inherited[key])
    return merged
