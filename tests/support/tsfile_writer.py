"""Writes TsFiles with DOUBLE series in PLAIN encoding, independently of the reader."""

import struct
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path

Points = Mapping[int, float]
Device = str | tuple[str, ...]  # a path, or a table and its tags


def varint(value: int) -> bytes:
    return bytes([value]) if value < 0x80 else bytes([value & 0x7F | 0x80]) + varint(value >> 7)


def string(text: str) -> bytes:
    return varint(2 * len(text.encode())) + text.encode()


def _statistics(points: Points) -> bytes:
    times, values = list(points), list(points.values())
    numbers = min(values), max(values), values[0], values[-1], sum(values)
    return varint(len(times)) + struct.pack(">qq5d", min(times), max(times), *numbers)


def _page(points: Points) -> bytes:
    times = list(points)
    steps = b"".join(struct.pack(">q", after - before) for before, after in pairwise(times))
    encoded = struct.pack(">iiqq", len(times) - 1, 64, 0, times[0]) + steps
    return varint(len(encoded)) + encoded + struct.pack(f">{len(times)}d", *points.values())


def _chunk(name: str, points: Points, page_points: int) -> bytes:
    items, body = sorted(points.items()), b""
    pages = [dict(items[start : start + page_points]) for start in range(0, len(items), page_points)]
    for page in pages:
        data = _page(page)
        body += varint(len(data)) * 2 + (_statistics(page) if len(pages) > 1 else b"") + data
    return bytes([1 if len(pages) > 1 else 5]) + string(name) + varint(len(body)) + b"\4\0\0" + body


def _key(name: Device) -> bytes:
    return string(name) if isinstance(name, str) else varint(len(name)) + b"".join(map(string, name))


def _schema(tags: Sequence[str], fields: Sequence[str]) -> bytes:
    columns = [*((name.encode(), 11, 0) for name in tags), *((name.encode(), 4, 1) for name in fields)]
    return varint(len(columns)) + b"".join(
        struct.pack(f">i{len(name)}sB2xii", len(name), name, kind, 0, category) for name, kind, category in columns
    )


def _node(entries: Sequence[tuple[Device, int]], end: int, kind: int) -> bytes:
    listed = b"".join(_key(name) + struct.pack(">q", offset) for name, offset in entries)
    return varint(len(entries)) + listed + struct.pack(">qB", end, kind)


def write_tsfile(
    path: Path,
    chunks: Sequence[tuple[Device, str, Points]],
    page_points: int = 3,
    *,
    tags: Sequence[str] = (),
    fields: Sequence[str] = (),
) -> list[int]:
    """Write (device, measurement, points) in this order. Return the offsets of the chunks.

    With `fields`, the file has format 4 and one table; otherwise it has format 3.
    """
    data, offsets = bytearray(b"TsFile\4" if fields else b"TsFile\3"), []
    index: dict[Device, dict[str, list[tuple[int, Points]]]] = {}
    for device, name, points in chunks:
        data += b"\0" + _key(device)
        offsets.append(len(data))
        index.setdefault(device, {}).setdefault(name, []).append((len(data), dict(sorted(points.items()))))
        data += _chunk(name, points, page_points)
    index_start, leaves, devices = len(data), {}, []
    data += b"\2"
    for device, series in index.items():
        start = len(data)
        for name, listed in series.items():
            several = len(listed) > 1
            entries = b"".join(struct.pack(">q", offset) + _statistics(points) * several for offset, points in listed)
            whole = _statistics(listed[0][1])
            if several:
                whole = varint(sum(len(points) for _, points in listed)) + whole[-56:]
            data += bytes([several]) + string(name) + b"\4" + varint(len(entries)) + whole + entries
        leaves[device] = _node([(next(iter(series)), start)], len(data), 3)
    for device, leaf in leaves.items():
        devices.append((device, len(data)))
        data += leaf
    footer = _node(devices, len(data), 1)
    if fields:
        table = varint(1) + string(chunks[0][0][0])
        footer = table + footer + table + _schema(tags, fields)
    footer += struct.pack(">q", index_start)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data + footer + struct.pack(">i", len(footer)) + b"TsFile")
    return offsets
