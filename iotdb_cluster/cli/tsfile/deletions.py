"""Reads the deletion files of a TsFile: `.mods` (text, up to IoTDB 1.3) and `.mods2` (binary).

A deletion applies only to the file that it is stored with.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from iotdb_cluster.cli.tsfile.binary import ByteCursor, TsFileError, corruption_error, decode_name
from iotdb_cluster.cli.tsfile.index import TsFileChunk
from iotdb_cluster.cli.tsfile.paths import ApachePathPattern, name_of

SUFFIXES = (".mods", ".mods2")
PREDICATE_DEPTH_MAX = 32
_EARLIEST, _LATEST = -(2**63), 2**63 - 1
_LINE = re.compile(r"DELETION,(root\b.*?),(-?\d{1,19})(?:,(-?\d{1,19}))?,(-?\d{1,19})")
_TABLE_ENTRY, _TREE_ENTRY = 0, 1
_ALL_DEVICES, _ONE_DEVICE, _ONE_TAG, _CONJUNCTION = range(4)
Segments = tuple[str | None, ...]
Interval = tuple[int, int]  # both ends are included


class _TreeDeletion(NamedTuple):
    pattern: ApachePathPattern
    start: int
    end: int
    file_size: int  # chunks that were written after the deletion start at or beyond this offset
    may_be_prefix: bool


class _TableDeletion(NamedTuple):
    matches: Callable[[Segments], bool]
    columns: frozenset[str]  # empty for whole rows
    start: int
    end: int


class TsFileDeletions:
    """The deletions that are recorded for one TsFile.

    `prefix_paths` is true if a deleted path includes everything below it, as in IoTDB 0.12, and None if unknown.
    """

    def __init__(self, tsfile: Path, file_format: int, prefix_paths: bool | None) -> None:
        self._prefix_paths = prefix_paths if file_format == 3 else False
        self._by_prefix: dict[tuple[str, ...], list[_TreeDeletion]] = defaultdict(list)
        self._by_table: dict[str | None, list[_TableDeletion]] = defaultdict(list)
        for suffix, read in zip(SUFFIXES, (self._read_text, self._read_binary), strict=True):
            path = tsfile.with_name(tsfile.name + suffix)
            try:
                if path.exists():
                    read(path.read_bytes())
            except TsFileError as error:
                raise TsFileError(f"its {suffix} file: {error}") from None

    def _add(self, path: str, start: int, end: int, file_size: int, may_be_prefix: bool) -> None:
        pattern = ApachePathPattern(path)
        if pattern.prefix[:1] != ("root",):
            raise corruption_error(f"{path[:100]!r} is not a path")
        self._by_prefix[pattern.prefix].append(_TreeDeletion(pattern, start, end, file_size, may_be_prefix))

    def _read_text(self, data: bytes) -> None:
        *lines, rest = decode_name(data).replace("\r\n", "\n").split("\n")
        if rest:
            raise TsFileError("truncated: the last line is incomplete")
        for number, line in enumerate(lines, 1):
            fields = _LINE.fullmatch(line)
            if fields is None:
                raise corruption_error(f"line {number} is not a deletion")
            self._add(fields[1], int(fields[3] or _EARLIEST), int(fields[4]), int(fields[2]), True)

    def _read_binary(self, data: bytes) -> None:
        cursor = ByteCursor(data)
        while not cursor.at_end:
            kind, start, end = cursor.byte(), cursor.int64(), cursor.int64()
            if kind == _TREE_ENTRY:
                self._add(cursor.string(), start, end, _LATEST, False)
            elif kind == _TABLE_ENTRY:
                table, matches = cursor.string(), _read_predicate(cursor)
                columns = frozenset(cursor.string() for _ in range(cursor.signed()))
                self._by_table[table].append(_TableDeletion(matches, columns, start, end))
            else:
                raise TsFileError(f"deletions of kind {kind} are not supported")

    def in_series(self, device: tuple[str, ...], chunk: TsFileChunk) -> list[Interval]:
        """Return the deleted intervals that overlap a chunk of the tree model. `device` has unquoted names."""
        if not self._by_prefix:
            return []
        names, statistics, intervals = (*device, name_of(chunk.name)), chunk.statistics, []
        for size in range(1, len(names) + 1):
            for pattern, start, end, file_size, may_be_prefix in self._by_prefix.get(names[:size], ()):
                if chunk.offset >= file_size or end < statistics.start or start > statistics.end:
                    continue
                if pattern.matches(names):
                    intervals.append((start, end))
                elif may_be_prefix and self._prefix_paths is not False and pattern.covers(names):
                    if self._prefix_paths is None:
                        raise TsFileError(
                            f"the deletion of {pattern.text} includes this series in IoTDB 0.12, but not in later "
                            "releases; use --source-version to specify which one wrote the file"
                        )
                    intervals.append((start, end))
        return intervals

    def in_table(self, device: Segments, chunk: TsFileChunk) -> list[Interval]:
        """Return the deleted intervals of a table's device. Only deletions of whole rows apply to the time column."""
        return [
            (start, end)
            for matches, columns, start, end in self._by_table.get(device[0], ())
            if (not columns or chunk.name in columns) and matches(device)
        ]


def _read_predicate(cursor: ByteCursor, depth: int = 0) -> Callable[[Segments], bool]:
    """Read a condition on the table name and tags of a device. Trailing null tags are not stored."""
    kind = cursor.byte()
    if kind == _ALL_DEVICES:
        return lambda _: True
    if kind == _ONE_DEVICE:
        segments = cursor.segments()
        return lambda device: device == segments
    if kind == _ONE_TAG:
        tag, index = cursor.optional_string(), cursor.signed()
        return lambda device: (device[index] if 0 <= index < len(device) else None) == tag
    if kind == _CONJUNCTION and depth < PREDICATE_DEPTH_MAX:
        terms = [_read_predicate(cursor, depth + 1) for _ in range(cursor.signed())]
        return lambda device: all(term(device) for term in terms)
    raise TsFileError(f"conditions of kind {kind} are not supported")
