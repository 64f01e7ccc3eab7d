"""The first pass over line protocol: chunks, retention policies, the unit of the times, field types and repeats."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import numpy as np

from iotdb_cluster.cli.import_export.files.extents import TimeSpan, extend_span
from iotdb_cluster.cli.import_export.files.hashes import RepeatedHashes, mix_hashes, name_hash, string_hashes
from iotdb_cluster.cli.import_export.files.input_table import ProgressCallback
from iotdb_cluster.cli.import_export.files.name_tags import name_tags
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options
from iotdb_cluster.cli.import_export.files.sources import (
    READ_ERRORS,
    InputSource,
    TemporaryCopy,
    check_utf8,
    count_byte,
    open_decompressed,
    utf8_copy,
)
from iotdb_cluster.cli.import_export.files.text_lines import LineTally
from iotdb_cluster.common.columns import Array, Int64Array
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.catalog import DEFAULT_POLICY
from iotdb_cluster.tables.line_protocol.lines import LineKey, Lines, Rejections
from iotdb_cluster.tables.line_protocol.parser import CHUNK_BYTES, LineTimeRules, parse_chunk
from iotdb_cluster.tables.line_protocol.tokens import IGNORED, record_end

BUFFER_BYTES = CHUNK_BYTES + 4 * MIB  # a string with line breaks can extend a chunk by the difference
CACHED_BYTES_MAX = 128 * MIB  # parsed lines are cached up to this size, so the write pass need not parse them again
TAG_VALUES_MAX = 500_000  # that are remembered for all files, to rule out an overlap with stored devices
UNITS_NS = {"s": 10**9, "ms": 10**6, "us": 10**3, "ns": 1}
_UNSCALED = LineTimeRules(1, "ns", None)
_RECENT_S = 10**9, 22 * 10**8  # 2001 to 2039
_PLAUSIBLE_S = 10**8, 10**10  # 1973 to 2286
_BOM = b"\xef\xbb\xbf"
# What `influx_inspect export` writes besides points.
_NAME = rb'("(?>[^"\\\n]|\\.)*+"|[^\s"=;]++)'
_DIRECTIVE = re.compile(
    rb"(?:# CONTEXT-(DATABASE|RETENTION-POLICY):([^\n]*)"
    rb"|CREATE DATABASE %b(?: WITH[^\n=]*?(?: NAME %b)?)?;?[ \r]*"
    rb"|CREATE RETENTION POLICY [^\n=]*)(?:\n|\Z)" % (_NAME, _NAME)
)
_NEXT_DIRECTIVE = re.compile(rb"\n(?:# CONTEXT-|CREATE )")


class LineContext(NamedTuple):
    """The database and the retention policy that an export names for its lines; "" if it names none."""

    database: str = ""
    policy: str = ""

    @property
    def directives(self) -> str:
        return f"# CONTEXT-DATABASE:{self.database}\n# CONTEXT-RETENTION-POLICY:{self.policy}\n" if any(self) else ""


class LineChunk(NamedTuple):
    """A range of complete lines with one database and retention policy. `offset` counts decompressed bytes."""

    offset: int
    size: int
    first_line: int
    context: LineContext


@dataclass
class LineFile:
    """A surveyed line protocol file: its chunks, its number of points and the unit of its timestamps."""

    source: InputSource
    converted: TemporaryCopy | None = None  # if the source is not UTF-8
    chunks: list[LineChunk] = field(default_factory=list)
    points: int = 0
    unit: str = "ns"
    measurements: dict[tuple[LineContext, str], None] = field(default_factory=dict)
    spans: dict[str, TimeSpan] = field(default_factory=dict)  # by measurement, in `unit`
    tag_values: dict[str, set[bytes]] = field(default_factory=dict)  # by measurement; empty if there are too many
    tally: LineTally = field(default_factory=LineTally)
    # without invalid lines; the times are as written
    parsed_cache: dict[LineChunk, list[Lines]] = field(default_factory=dict)

    @property
    def path(self) -> Path:
        """The file with the lines in UTF-8."""
        return (self.converted or self.source).path

    def take_parsed(self, chunk: LineChunk, clock: LineTimeRules) -> list[Lines] | None:
        """Return the lines of a chunk with converted times, or None if it must be parsed again."""
        parsed, limit = self.parsed_cache.pop(chunk, None), _RECENT_S[1] * 10**9 // clock.unit_ns
        if parsed is None or any(lines.times.min() < 0 or lines.times.max() > limit for lines in parsed):
            return None
        for lines in parsed:
            lines.times, lines.remainders = np.divmod(lines.times * clock.unit_ns, clock.stored_unit_ns)
        return parsed


class LineSurvey:
    """Collects measurements, types and repeated times of line protocol files. `close` removes its temporary file."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._cells = RepeatedHashes()
        self._has_all_cells = True
        self._parsed_bytes = 0
        self._tag_count = 0
        self.keys: dict[str, dict[LineKey, None]] = {}  # by measurement, in order of appearance
        self.long_integers: set[tuple[str, str]] = set()  # measurements and fields that DOUBLE could round
        self.databases: dict[str, None] = {}
        self.declared_policies: dict[str, dict[str, None]] = {}  # those of CREATE DATABASE, by database

    def close(self) -> None:
        self._cells.close()

    def may_overwrite(self) -> bool:
        return not self._has_all_cells or self._cells.has_duplicates()

    def default_policy(self, database: str) -> str | None:
        """Return the default retention policy of an exported database, or None if it declares none.

        An export declares each of its policies as the default, in a random order. So among several, the option decides
        for the main database, and for the others the choice only affects the names of their tables.
        """
        declared = self.declared_policies.get(database, {})
        preferred = (self._options.default_policy, DEFAULT_POLICY, *declared)
        return next((policy for policy in preferred if policy in declared), None)

    def policy(self, context: LineContext) -> str:
        return context.policy or self.default_policy(context.database) or DEFAULT_POLICY

    def read(self, source: InputSource, progress: ProgressCallback) -> LineFile:
        try:
            file = LineFile(source, utf8_copy(source.path, self._options.encoding))
        except READ_ERRORS as error:
            raise DataFileError(f"{source.title} cannot be read after line 0: {error}") from None
        units, guess = _UnitEvidence(), self._options.time_format
        tags = tuple(name_tags(source, self._options).items())
        for chunk, parsed, is_valid in self._chunks(file, progress):
            file.chunks.append(chunk)
            self._parsed_bytes += _estimate_bytes(parsed)
            if is_valid and self._parsed_bytes <= CACHED_BYTES_MAX:
                file.parsed_cache[chunk] = parsed
            if parsed and self._options.time_format is None:
                units.add(np.concatenate([lines.times for lines in parsed]))
            for lines in parsed:
                guess = guess or units.likeliest()
                file.measurements[chunk.context, lines.measurement] = None
                file.points += len(lines.numbers)
                extend_span(file.spans, lines.measurement, TimeSpan(int(lines.times.min()), int(lines.times.max())))
                self._add(file, lines, name_hash(tags, self.policy(chunk.context), lines.measurement), guess)
        file.unit = self._options.time_format or units.unit(source)
        self._has_all_cells &= guess in (None, file.unit)
        return file

    def _add(self, file: LineFile, lines: Lines, table: np.uint64, unit: str) -> None:
        self.keys.setdefault(lines.measurement, {}).update(dict.fromkeys(lines.keys))
        if (is_integer := np.array([key.type is ClientType.INT64 for key in lines.keys])).any():
            is_long = is_integer.take(lines.columns) & (np.abs(lines.values) > 2**53)
            self.long_integers |= {
                (lines.measurement, lines.keys[key].name) for key in np.unique(lines.columns[is_long])
            }
        stored_ns = 10**9 // PER_SECOND[self._options.precision]
        times = lines.times // max(stored_ns // UNITS_NS[unit], 1) * max(UNITS_NS[unit] // stored_ns, 1)
        tag_values = file.tag_values.setdefault(lines.measurement, set())
        self._tag_count -= len(tag_values)
        self._cells.add(_cell_hashes(lines, mix_hashes(times.view(np.uint64) + table), tag_values))
        self._tag_count += len(tag_values)
        if self._tag_count > TAG_VALUES_MAX:
            file.tag_values.clear()

    def _chunks(self, lines: LineFile, progress: ProgressCallback) -> Iterator[tuple[LineChunk, list[Lines], bool]]:
        source = lines.source
        file, raw = open_decompressed(lines.path)
        buffer, offset, start, line, context = b"", 0, 0, 1, LineContext()  # `buffer` begins at `offset` of the file
        with file, raw:
            while True:
                try:
                    if len(buffer) - start < BUFFER_BYTES and (more := file.read(BUFFER_BYTES)):
                        buffer, offset = b"".join((buffer[start:], more, file.readline())), offset + start
                        start = len(_BOM) if line == 1 and buffer.startswith(_BOM) else 0
                        progress(raw.tell())
                except READ_ERRORS as error:
                    raise DataFileError(f"{source.title} cannot be read after line {line - 1}: {error}") from None
                if start == len(buffer):
                    return
                if directive := _DIRECTIVE.match(buffer, start):
                    lines.tally.read += 1
                    lines.tally.skip(line, "a directive", directive[0].decode(errors="replace").strip())
                    context, start, line = self._apply_directive(directive, context), directive.end(), line + 1
                    continue
                following = _NEXT_DIRECTIVE.search(buffer, start, start + CHUNK_BYTES + len("# CONTEXT-"))
                size, rejections = CHUNK_BYTES if following is None else following.start() - start, Rejections()
                parsed, end, line_count = parse_chunk(buffer, start, _UNSCALED, rejections, line, size)
                if rejections:  # the parser rejects a line that is not UTF-8
                    check_utf8(lines.path, buffer[start:end])
                if line == 1 and rejections and not parsed and b"=" not in buffer[:end]:
                    raise DataFileError(
                        f"{source.title} is not line protocol: for other formats, name a table with --table"
                    )
                records = sum(len(each.numbers) for each in parsed) + sum(len(n) for _, n in rejections.groups())
                _count_lines(buffer[start:end], line, records, lines.tally)
                if parsed or rejections:
                    yield LineChunk(offset + start, end - start, line, context), parsed, not rejections
                start, line = end, line + line_count

    def _apply_directive(self, directive: re.Match[bytes], context: LineContext) -> LineContext:
        kind, name, database, policy = (_unquote(text) for text in directive.groups(b""))
        if policy:
            self.declared_policies.setdefault(database, {})[policy] = None
        if kind == "DATABASE":
            self.databases[name] = None
            return context._replace(database=name)
        return context._replace(policy=name) if kind else context


def _count_lines(text: bytes, line: int, records: int, tally: LineTally) -> None:
    """Count the lines of a chunk that starts at `line` and has this number of valid and invalid points."""
    count = count_byte(text, b"\n") + (not text.endswith(b"\n"))
    tally.read += count
    if count == records:
        return
    has_strings, start = b'"' in text, 0
    while start < len(text):
        end = text.find(b"\n", start) + 1 or len(text)
        if not IGNORED.match(text, start):
            if has_strings and text.find(b'"', start, end) >= 0:
                end = max(end, record_end(text, start))
        elif text[start:end].strip():
            tally.skip(line, "a comment", text[start:end].decode(errors="replace").strip())
        else:
            tally.empty += 1
        line += text.count(b"\n", start, end)
        start = end


def _estimate_bytes(parsed: list[Lines]) -> int:
    """Estimate the memory of a parsed chunk. Its measurements share one text."""
    arrays = sum(1_000 + 150 * len(lines.keys) + 25 * len(lines.times) + 16 * len(lines.values) for lines in parsed)
    return arrays + (len(parsed[0].data) if parsed else 0)


def _unquote(name: bytes) -> str:
    text = name.decode(errors="backslashreplace").strip()
    return re.sub(r"\\(.)", r"\1", text[1:-1]) if len(text) > 1 and text[0] == text[-1] == '"' else text


def _cell_hashes(lines: Lines, row_hashes: Array, tag_values: set[bytes]) -> Array:
    """Return a hash of the series and time of each field value, given one of each line's table and time.

    Add the values of the tags to `tag_values`.
    """
    is_tag = lines.is_tag()
    tags, fields = np.flatnonzero(is_tag), np.flatnonzero(~is_tag)
    names = np.array([name_hash(key.name) for key in lines.keys])
    tag_hashes = string_hashes(lines.strings(lines.values.take(tags)), tag_values) + names.take(
        lines.columns.take(tags)
    )
    np.add.at(row_hashes, lines.rows.take(tags), mix_hashes(tag_hashes))
    hashes: Array = row_hashes.take(lines.rows.take(fields)) + names.take(lines.columns.take(fields))
    return hashes


class _UnitEvidence:
    """Counts, for each unit, the timestamps that would be a recent or at least a plausible date."""

    def __init__(self) -> None:
        self._recent, self._plausible = Counter[str](), Counter[str]()

    def add(self, times: Int64Array) -> None:
        for unit, unit_ns in UNITS_NS.items():
            seconds = times // (10**9 // unit_ns)
            self._recent[unit] += int(np.count_nonzero((seconds >= _RECENT_S[0]) & (seconds < _RECENT_S[1])))
            seconds = np.abs(seconds)
            self._plausible[unit] += int(np.count_nonzero((seconds >= _PLAUSIBLE_S[0]) & (seconds < _PLAUSIBLE_S[1])))

    def likeliest(self) -> str:
        return max(reversed(UNITS_NS), key=lambda unit: (self._recent[unit], self._plausible[unit]))

    def unit(self, source: InputSource) -> str:
        if len(units := +self._recent) > 1:
            raise DataFileError(
                f"{source.title} seems to have timestamps in {' and '.join(units)}: split the file, "
                f"or use --time-format {self.likeliest()} to read all of them in one unit"
            )
        return self.likeliest()
