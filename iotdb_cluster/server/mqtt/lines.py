"""Recognizes messages of line protocol, and decides which of them may be written at the same time."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from iotdb_cluster.rpc.port_limits import SMALL_REQUEST_BYTES
from iotdb_cluster.server.mqtt.packets import Publish

# JSON in UTF-8, or in another encoding that starts with a byte order mark or has a zero among its first two bytes.
_JSON_START = re.compile(rb"\s*+[\[{]|\xef\xbb\xbf|[\xfe\xff]|.?\x00", re.DOTALL)
_Series = frozenset[bytes]  # the measurement and the tags


def is_line_protocol(payload: bytes) -> bool:
    return _JSON_START.match(payload) is None and b"=" in payload


def database_of(topic: str) -> str:
    """Return the first level of a topic that is not empty."""
    return topic.lstrip("/").partition("/")[0]


def independent_runs(messages: Sequence[Publish]) -> Iterator[Sequence[Publish]]:
    """Split messages into consecutive runs in which no message can overwrite a row of another."""
    start, rows = 0, set[tuple[_Series, bytes]]()
    for index, message in enumerate(messages if len(messages) > 1 else ()):
        message_rows = _rows_of(message.payload)
        if index > start and not (message_rows and rows and rows.isdisjoint(message_rows)):
            yield messages[start:index]
            start, rows = index, set()
        rows |= message_rows
    yield messages[start:]


def _rows_of(payload: bytes) -> set[tuple[_Series, bytes]]:
    """Return the series and timestamp of each line, or nothing if finding them would need the parser."""
    if len(payload) > SMALL_REQUEST_BYTES or b"\\" in payload:
        return set()
    rows = set()
    for line in payload.strip().split(b"\n"):
        words = line.split()
        if len(words) < 2 or line.count(b'"') % 2:
            return set()
        # Without trailing zeros, a time has the same digits in every unit.
        rows.add((frozenset(words[0].split(b",")), words[-1].strip(b"0") if words[-1].isdigit() else b""))
    return rows
