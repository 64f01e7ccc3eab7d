"""Backslashes in line protocol: InfluxDB's rule, and the legacy rule that reads two backslashes as one."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from iotdb_cluster.common.columns import Int64Array, factorize, offsets_of
from iotdb_cluster.tables.line_protocol.lines import Lines

_SINGLE, _DOUBLE = b"\\", b"\\\\"
_PLACEHOLDER = b"\xff"  # never occurs in UTF-8


def unescape_string(token: bytes) -> bytes:
    if _SINGLE not in token:
        return token
    return token.replace(_DOUBLE, _PLACEHOLDER).replace(b'\\"', b'"').replace(_PLACEHOLDER, _SINGLE)


def unescape_name(token: bytes) -> bytes:
    """Unescape a name or tag value. A token can only end in a backslash if its sender doubles all of them."""
    if _SINGLE not in token:
        return token
    token = token.replace(b"\\,", b",").replace(b"\\ ", b" ").replace(b"\\=", b"=")
    return token.replace(_DOUBLE, _SINGLE) if token.endswith(_SINGLE) else token


def legacy_name(name: str) -> str:
    """Apply the legacy escape rule, which reads two backslashes as one, to an unescaped name."""
    return name if name.endswith("\\") else name.replace("\\\\", "\\")


def with_legacy_escapes(lines: Lines) -> tuple[Lines, Int64Array]:
    """Apply the legacy escape rule to lines. Return the new lines, which share `accepted`, and the changed rows."""
    if not lines.has_backslashes:
        return lines, np.empty(0, np.int64)
    tags = np.flatnonzero(lines.is_tag())
    distinct, indexes = factorize(lines.strings(lines.values[tags]).tolist())
    converted = [legacy_name(value.decode()).encode() for value in distinct]
    lengths = np.fromiter(map(len, converted), np.int64, len(converted))
    changed = tags[lengths[indexes] != lines.values[tags] & 0xFFFFFFFF]
    values, data = lines.values, lines.data
    if len(changed):
        values = values.copy()
        values[tags] = ((offsets_of(lengths)[:-1] + len(data)) << 32 | lengths)[indexes]
        data = b"".join([data, *converted])
    keys = [key._replace(name=legacy_name(key.name)) for key in lines.keys]
    return replace(lines, keys=keys, values=values, data=data), np.unique(lines.rows[changed]).astype(np.int64)
