"""The hidden attribute that tells a writer whether it must read a device's history. This is a stored format.

A device without one has no entries that a write has made. Otherwise it is `UNCHECKED`, or has the time of the last
entry and a checksum of the value that a writer has found there.
"""

from __future__ import annotations

from zlib import crc32

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN

UNCHECKED = "?"


def checked_mark(since: int, value: str) -> str:
    return f"{since} {crc32(value.encode()):x}"


def unchanged_since(mark: str | None, value: str) -> int:
    """Return the time from which the history is known to have an attribute's present value."""
    if mark is None:
        return INT64_MIN
    since = mark.partition(" ")[0]
    return int(since) if mark != UNCHECKED and mark == checked_mark(int(since), value) else INT64_MAX
