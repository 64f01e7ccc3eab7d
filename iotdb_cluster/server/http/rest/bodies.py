"""Parses the JSON bodies of REST requests into typed fields."""

from __future__ import annotations

from enum import Enum
from functools import cache
from typing import Any, cast

import msgspec
import numpy as np

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import KIB, MIB, WEB_DECODED_BYTES_MAX

# The bytes of Python objects that each character outside strings accounts for; a string has two quotes.
_COSTS = np.zeros(256, np.int64)
_COSTS[list(b',[{:"')] = 40, 80, 200, 100, 10
BYTES_PER_CHARACTER_MAX = int(_COSTS.max())
CHUNK_BYTES = 256 * KIB

INVALID_FIELD = 305  # Apache IoTDB's status code for a field that is missing or has the wrong type
_NULL = msgspec.Raw(b"null")
_RAW_FIELDS = dict[str, msgspec.Raw]
_V1_NAMES = {"device": "deviceId"}


def decoded_size(data: bytes) -> int:
    """Return about how many bytes the values of a JSON text take as Python objects, without the text of strings."""
    if b"\\" in data:
        data = data.replace(b"\\\\", b"").replace(b'\\"', b"")
    characters = np.frombuffer(data, np.uint8)
    size, in_string = 0, False
    for first in range(0, len(characters), CHUNK_BYTES):
        chunk = characters[first : first + CHUNK_BYTES]
        quotes = chunk == ord('"')
        inside = np.logical_xor.accumulate(quotes) ^ in_string
        size += int(np.bincount(chunk[quotes | ~inside], minlength=256) @ _COSTS)
        in_string = bool(inside[-1])
    return size


class RestVersion(Enum):
    """The versions of the REST API, which spell field names differently."""

    V1 = 1
    V2 = 2

    def wire_name(self, field: str) -> str:
        """Return this version's spelling of a field, given its name in version 2."""
        if self is RestVersion.V2:
            return field
        first, *others = field.split("_")
        return _V1_NAMES.get(field, first + "".join(map(str.capitalize, others)))


class HttpError(CallerError):
    """An error with its own HTTP status. The REST API reports all other errors with HTTP status 200."""

    def __init__(self, http_status: int, status: Status, message: str, detailed_code: int = 0) -> None:
        super().__init__(status, message, detailed_code=detailed_code)
        self.http_status = http_status


def _check_size(body: bytes) -> None:
    if len(body) * BYTES_PER_CHARACTER_MAX > WEB_DECODED_BYTES_MAX and decoded_size(body) > WEB_DECODED_BYTES_MAX:
        text = f"the body has so many values that they need more than {WEB_DECODED_BYTES_MAX // MIB} MiB of memory"
        raise HttpError(413, Status.ILLEGAL_PARAMETER, f"{text}: send fewer rows per request")


@cache
def _decoder(kind: Any) -> msgspec.json.Decoder[Any]:
    """Return the decoder of a type. Only the source names types, which limits this cache."""
    return msgspec.json.Decoder(kind)


def read_json[T](body: bytes | msgspec.Raw, kind: type[T], label: str) -> T:
    """Decode JSON as the given type. Raises CallerError with a message that starts with `label`."""
    if isinstance(body, bytes):  # a `Raw` is part of a body that was checked
        _check_size(body)
    try:
        value: T = _decoder(cast(Any, kind)).decode(body)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise CallerError(Status.ILLEGAL_PARAMETER, f"{label}: {error}", detailed_code=INVALID_FIELD) from None
    return value


class JsonBody:
    """A JSON request body whose fields are decoded on demand, by their names in version 2 of the API."""

    def __init__(self, data: bytes, version: RestVersion) -> None:
        self._version = version
        try:
            self._fields = read_json(data or b"{}", _RAW_FIELDS, "the body")
        except HttpError:
            raise
        except CallerError as error:
            raise HttpError(400, error.code, f"{error.message}: send a JSON object") from None

    def optional[T](self, field: str, kind: type[T]) -> T | None:
        """Return a field's value, or None if it is missing or null."""
        name = self._version.wire_name(field)
        value = self._fields.get(name)
        return None if value is None or value == _NULL else read_json(value, kind, name)

    def required[T](self, field: str, kind: type[T]) -> T:
        value = self.optional(field, kind)
        if value is None:
            text = f"{self._version.wire_name(field)} should not be null"
            raise CallerError(Status.ILLEGAL_PARAMETER, text, detailed_code=INVALID_FIELD)
        return value


class RequestFields:
    """The fields of a request, by their names in version 2, with their types. All but the `optional` are required."""

    def __init__(self, optional: tuple[str, ...] = (), **kinds: Any) -> None:
        self._optional, self._kinds = optional, kinds
        fields: Any = [(name, kind | None, None) if name in optional else (name, kind) for name, kind in kinds.items()]
        self._decoders = {
            version: msgspec.json.Decoder(msgspec.defstruct("Request", fields, rename=version.wire_name, kw_only=True))
            for version in RestVersion
        }

    def read(self, data: bytes, version: RestVersion) -> tuple[Any, ...]:
        """Decode a body and return its values in the order of the fields. Raises CallerError."""
        _check_size(data)
        try:
            return msgspec.structs.astuple(self._decoders[version].decode(data))
        except msgspec.MsgspecError, ValueError, RecursionError:
            body = JsonBody(data, version)  # reading the fields one by one gives the errors of Apache IoTDB
        return tuple(
            body.optional(name, kind) if name in self._optional else body.required(name, kind)
            for name, kind in self._kinds.items()
        )
