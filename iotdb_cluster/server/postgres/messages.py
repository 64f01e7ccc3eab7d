"""Decodes the client's messages of protocol 3.0, and encodes the server's, except for rows."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import NamedTuple

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.postgres.queries import PostgresColumn
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.server.postgres.errors import PostgresError, SqlState, state_of

CANCEL_REQUEST, TLS_REQUEST, GSS_REQUEST = 80877102, 80877103, 80877104
CLIENT_TYPES = b"BCDEFHPQSXcdf"  # the last three belong to COPY FROM, and are ignored after its failure
COMMAND_BYTES, LIST_ITEM_BYTES = 256, 64  # estimates for a parsed statement, and for an item of a list in it
ERROR_CHARS_MAX = 4_000  # messages may quote the client's input


class ParseMessage(NamedTuple):
    """A request to prepare a statement. An OID of 0 leaves a parameter's type to the server."""

    name: str
    text: str
    oids: list[int]


class BindMessage(NamedTuple):
    """A request to create a portal from a prepared statement. A format is True if it is binary."""

    portal: str
    statement: str
    formats: list[bool]
    values: list[bytes | None]
    result_formats: list[bool]


def violation(reason: str) -> PostgresError:
    return PostgresError(SqlState.PROTOCOL_VIOLATION, reason)


def decode_text(data: bytes) -> str:
    """Decode a client's string, which must be UTF-8 without zero bytes."""
    try:
        if 0 not in data:
            return data.decode()
        byte = 0
    except UnicodeDecodeError as error:
        byte = data[error.start]
    raise PostgresError(SqlState.INVALID_ENCODING, f'invalid byte sequence for encoding "UTF8": {byte:#04x}')


class FieldReader:
    """Reads the fields of a message in order. As a context manager, it checks that no bytes are left."""

    def __init__(self, body: bytes) -> None:
        self._body = body
        self._offset = 0

    def __enter__(self) -> FieldReader:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        if error_type is None and self._offset != len(self._body):
            raise violation("invalid message: bytes follow its last field")

    def take(self, size: int) -> bytes:
        if not 0 <= size <= len(self._body) - self._offset:
            raise violation("invalid message: a field is incomplete")
        self._offset += size
        return self._body[self._offset - size : self._offset]

    def uint16(self) -> int:
        return int.from_bytes(self.take(2))

    def uint32(self) -> int:
        return int.from_bytes(self.take(4))

    def int32(self) -> int:
        return int.from_bytes(self.take(4), signed=True)

    def string(self) -> str:
        data = self.take(self._body.find(0, self._offset) - self._offset)
        self._offset += 1
        return decode_text(data)

    def value(self) -> bytes | None:
        size = self.int32()
        return None if size == -1 else self.take(size)

    def formats(self) -> list[bool]:
        codes = [self.uint16() for _ in range(self.uint16())]
        if max(codes, default=0) > 1:
            raise PostgresError(SqlState.INVALID_VALUE, f"unsupported format code: {max(codes)}")
        return [code == 1 for code in codes]


def expand_formats(formats: list[bool], count: int, subject: str) -> list[bool]:
    """Return one format per value. An empty list means text, and a single format applies to all values."""
    if len(formats) <= 1:
        return [any(formats)] * count
    if len(formats) != count:
        raise violation(f"the Bind message has {len(formats)} formats for {count} {subject}")
    return formats


def decoded_bytes(body: bytes) -> int:
    """Estimate the memory of a message together with its text and its parsed statements."""
    bytes_per_char = 1 if body.isascii() else 4
    return (1 + 2 * bytes_per_char) * len(body) + COMMAND_BYTES * body.count(b";") + LIST_ITEM_BYTES * body.count(b",")


def read_startup_options(body: bytes) -> dict[str, str]:
    with FieldReader(body) as fields:
        return {name: fields.string() for name in iter(fields.string, "")}


def read_string(body: bytes) -> str:
    with FieldReader(body) as fields:
        return fields.string()


def read_parse(body: bytes) -> ParseMessage:
    with FieldReader(body) as fields:
        return ParseMessage(fields.string(), fields.string(), [fields.uint32() for _ in range(fields.uint16())])


def read_bind(body: bytes) -> BindMessage:
    with FieldReader(body) as fields:
        portal, statement, formats = fields.string(), fields.string(), fields.formats()
        values = [fields.value() for _ in range(fields.uint16())]
        formats = expand_formats(formats, len(values), "parameters")
        return BindMessage(portal, statement, formats, values, fields.formats())


def read_target(body: bytes) -> tuple[bool, str]:
    """Return whether a Describe or Close message refers to a portal rather than a statement, and the name."""
    with FieldReader(body) as fields:
        kind = fields.take(1)
        if kind not in (b"P", b"S"):
            raise violation(f"invalid message subtype {kind[0]}")
        return kind == b"P", fields.string()


def read_execute(body: bytes) -> tuple[str, int | None]:
    """Return the portal of an Execute message, and its row limit if it has one."""
    with FieldReader(body) as fields:
        return fields.string(), max(fields.int32(), 0) or None


def message(kind: bytes, body: bytes = b"") -> bytes:
    return kind + (len(body) + 4).to_bytes(4) + body


def _strings(*values: str) -> bytes:
    return b"".join(value.replace("\0", " ").encode(errors="replace") + b"\0" for value in values)


AUTHENTICATION_OK = message(b"R", (0).to_bytes(4))
PASSWORD_REQUEST = message(b"R", (3).to_bytes(4))
PARSE_COMPLETE = message(b"1")
BIND_COMPLETE = message(b"2")
CLOSE_COMPLETE = message(b"3")
NO_DATA = message(b"n")
EMPTY_QUERY = message(b"I")
PORTAL_SUSPENDED = message(b"s")
COPY_DONE = message(b"c")


def negotiate_version(unknown_options: Sequence[str]) -> bytes:
    return message(b"v", struct.pack("!HHI", 3, 0, len(unknown_options)) + _strings(*unknown_options))


def backend_key(pid: int, secret: int) -> bytes:
    return message(b"K", struct.pack("!II", pid, secret))


def parameter_status(name: str, value: str) -> bytes:
    return message(b"S", _strings(name, value))


def ready_for_query(status: bytes) -> bytes:
    return message(b"Z", status)


def command_complete(tag: str) -> bytes:
    return message(b"C", _strings(tag))


def parameter_description(oids: Sequence[int]) -> bytes:
    return message(b"t", struct.pack(f"!H{len(oids)}I", len(oids), *oids))


def row_description(columns: Sequence[PostgresColumn], formats: Sequence[bool]) -> bytes:
    fields = [
        _strings(column.name) + struct.pack("!IhIhih", 0, 0, column.type.oid, column.type.size, -1, is_binary)
        for column, is_binary in zip(columns, formats, strict=True)
    ]
    return message(b"T", len(fields).to_bytes(2) + b"".join(fields))


def _copy_formats(width: int, is_binary: bool) -> bytes:
    return struct.pack("!BH", is_binary, width) + is_binary.to_bytes(2) * width


def copy_out_response(width: int, is_binary: bool) -> bytes:
    return message(b"H", _copy_formats(width, is_binary))


def copy_in_response(width: int, is_binary: bool) -> bytes:
    return message(b"G", _copy_formats(width, is_binary))


def error_response(error: CallerError, severity: str = "ERROR", note: str = "") -> bytes:
    """Encode an error. A `note` is added to its message, because many drivers show no other field."""
    text = error.message[:ERROR_CHARS_MAX] + (f"; {note}" if note else "")
    fields = [f"S{severity}", f"V{severity}", f"C{state_of(error)}", f"M{text}"]
    if error.offset is not None:
        fields.append(f"P{error.offset + 1}")
    if isinstance(error, PostgresError) and error.routine:
        fields.append(f"R{error.routine}")
    return message(b"E", _strings(*fields, ""))


def notice(text: str) -> bytes:
    return message(b"N", _strings("SNOTICE", "VNOTICE", "C00000", f"M{text}", ""))


def warning(state: SqlState, text: WarningText) -> bytes:
    return message(b"N", _strings("SWARNING", "VWARNING", f"C{state}", f"M{text}", ""))
