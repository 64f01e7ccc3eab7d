"""Reads and writes JSON texts. DuckDB's own functions would reformat numbers and choose other duplicate keys."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from decimal import Decimal, InvalidOperation
from typing import Any, NoReturn

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.table_sql.errors import shorten
from iotdb_cluster.table_sql.expressions.decimals import checked_decimal
from iotdb_cluster.tables.errors import postgres_error, semantic_error

_BLANKS = " \t\n\r"
_SEPARATORS = re.compile(f"[{_BLANKS},:]*")
_NOT_TEXT = re.compile("[\0\ud800-\udfff]")
_INDEX = re.compile(r"\s*[-+]?[0-9]{1,10}", re.ASCII)
_KINDS = {"{": "object", "[": "array", '"': "string", "t": "boolean", "f": "boolean", "n": "null"}


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(name)


_DECODER = json.JSONDecoder(parse_float=Decimal, parse_int=Decimal, parse_constant=_refuse_constant)
_ENCODER = json.JSONEncoder(ensure_ascii=False)


def _invalid(text: str) -> CallerError:
    return postgres_error(f"invalid input syntax for type json: {shorten(text)}", "22P02")


def _parse(text: str) -> Any:
    try:
        return _DECODER.decode(text)
    except ValueError:
        raise _invalid(text) from None
    except InvalidOperation:
        raise semantic_error("a number in this JSON document is too large") from None


def _checked_string(string: str) -> str:
    if match := _NOT_TEXT.search(string):
        raise postgres_error(
            f"\\u{ord(match[0]):04x} cannot be converted to text", "22P05" if match[0] == "\0" else "22P02"
        )
    return string


def validate(text: str) -> str:
    """Return a text unchanged if it is JSON. Raises CallerError."""
    _parse(text)
    return text


def normalize(text: str) -> str:
    """Return the canonical form of a jsonb: plain numbers, and unique keys in the order of length and bytes."""

    def write(value: Any) -> str:
        if isinstance(value, dict):
            keys = sorted(map(_checked_string, value), key=lambda key: (len(key.encode()), key))
            return "{" + ", ".join(f"{quote(key)}: {write(value[key])}" for key in keys) + "}"
        if isinstance(value, list):
            return f"[{', '.join(map(write, value))}]"
        if isinstance(value, Decimal):
            return f"{checked_decimal(value):f}"
        return quote(_checked_string(value)) if isinstance(value, str) else _ENCODER.encode(value)

    return write(_parse(text))


def quote(string: str) -> str:
    return _ENCODER.encode(string)


def kind_of(document: str) -> str:
    return _KINDS.get(document.lstrip(_BLANKS)[0], "number")


def as_text(document: str | None) -> str | None:
    """Return the content of a string, None for null, and the JSON of any other value."""
    if document is None or document == "null":
        return None
    return _checked_string(_parse(document)) if document[0] == '"' else document


def _children(document: str, kind: str) -> Iterator[str]:
    """Yield the original texts of an array's elements, or of an object's alternating keys and values."""
    document, position = require_kind(document, kind).strip(_BLANKS), 1
    while (gap := _SEPARATORS.match(document, position)) and gap.end() < len(document) - 1:
        _, position = _DECODER.raw_decode(document, gap.end())
        yield document[gap.end() : position]


def require_kind(document: str, kind: str) -> str:
    """Return a document unchanged if its top-level value is of this kind. Raises CallerError."""
    if kind_of(document) != kind:
        raise postgres_error(f"expected a JSON {kind}, not {shorten(document)}", "22023")
    return document


def elements(document: str) -> tuple[str, ...]:
    return tuple(_children(document, "array"))


def object_keys(document: str) -> tuple[str, ...]:
    return tuple(_checked_string(_parse(key)) for key in tuple(_children(document, "object"))[::2])


def member(document: str, key: str | int) -> str | None:
    """Return an object's last value with a key, or an array's element. A negative index counts from the end."""
    kind = "object" if isinstance(key, str) else "array"
    children = tuple(_children(document, kind)) if kind_of(document) == kind else ()
    if isinstance(key, int):
        return children[key] if -len(children) <= key < len(children) else None
    pairs = zip(children[-2::-2], children[::-2], strict=True)
    return next((value for name, value in pairs if (_parse(name) if "\\" in name else name[1:-1]) == key), None)


def jsonb_member(document: str, key: str | int) -> str | None:
    """Return the `member` of a jsonb, in which a scalar is also an array of one element."""
    return member(document if document[0] in "[{" else f"[{document}]", key)


def follow_path(document: str, *path: str) -> str | None:
    for step in path:
        is_index = kind_of(document) == "array" and _INDEX.fullmatch(step)
        if (child := member(document, int(step) if is_index else step)) is None:
            return None
        document = child
    return document.strip(_BLANKS)


def has_key(document: str, key: str) -> bool:
    value = _parse(document)
    return key in (value if isinstance(value, dict | list) else [value])


def contains(document: str, part: str) -> bool:
    """Apply the operator @>. Only at the top level does an array also contain a bare scalar."""

    def test(outer: Any, inner: Any) -> bool:
        if type(outer) is not type(inner):
            return False
        if isinstance(inner, dict):
            return all(key in outer and test(outer[key], value) for key, value in inner.items())
        if isinstance(inner, list):
            return all(any(test(element, wanted) for element in outer) for wanted in interruptible(inner))
        return bool(outer == inner)

    return test(_parse(document), _parse(f"[{part}]" if document[0] == "[" and part[0] not in "[{" else part))


def join_members(colon: str, comma: str, *keys_and_values: str | None) -> str:
    """Return the inside of an object, given the JSON of its alternating keys and values."""
    members = []
    for key, value in zip(keys_and_values[::2], keys_and_values[1::2], strict=True):
        if key is None:
            raise postgres_error("the key of a JSON object must not be null", "22023")
        members.append((key if key[0] == '"' else quote(key)) + colon + (value or "null"))
    return comma.join(members)
