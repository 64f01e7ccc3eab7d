"""`iotdb import --database D`: files of Influx line protocol into tables."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing

import numpy as np

from iotdb_cluster.cli.import_export.files.convert import Refusal
from iotdb_cluster.cli.import_export.files.inputs import sources_of
from iotdb_cluster.cli.import_export.files.options import Options, Unclear
from iotdb_cluster.cli.import_export.files.sources import READ_ERRORS, Source, unpacked
from iotdb_cluster.cli.import_export.import_rejects import RejectedRows
from iotdb_cluster.cli.import_export.line_tables import LineTables
from iotdb_cluster.cli.import_export.table_writer import TableWriter
from iotdb_cluster.cli.tsfile import index
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.line_protocol.collisions import Collisions
from iotdb_cluster.tables.line_protocol.lines import Lines, Rejections
from iotdb_cluster.tables.line_protocol.parser import CHUNK_BYTES, Clock, parse_chunk

BUFFER_BYTES = CHUNK_BYTES + 4 * MIB  # a string with line breaks can extend a chunk by the difference
_UNITS_NS = {None: 1, "ns": 1, "us": 10**3, "ms": 10**6, "s": 10**9}


def import_line_files(
    writer: TableWriter, database: str, names: Sequence[str], options: Options, say: Callable[..., None], dry_run: bool
) -> bool:
    """Return whether every line was stored."""
    if options.time_format not in _UNITS_NS:
        raise Unclear("--time-format must be s, ms, us or ns for line protocol")
    clock = Clock(_UNITS_NS[options.time_format], options.precision, None)
    run = _Import(writer, database, clock, dry_run)
    results = [run.import_file(source, say) for source in sources_of(names)]
    return all(results)


def _chunks(source: Source, clock: Clock) -> Iterator[tuple[bytes, int, list[Lines], Rejections]]:
    """Yield the text of each chunk, the number of its first line, and its valid and invalid lines."""
    file, raw = unpacked(source.path)
    buffer, first_line = b"", 1
    with file, raw:
        while True:
            try:
                if len(buffer) < BUFFER_BYTES:
                    buffer += file.read(BUFFER_BYTES - len(buffer)) + file.readline()
            except READ_ERRORS as error:
                raise Unclear(f"{source.title} cannot be read after line {first_line - 1}: {error}") from None
            buffer = buffer.removeprefix(b"\xef\xbb\xbf") if first_line == 1 else buffer
            if not buffer:
                return
            rejections = Rejections()
            parsed, end, line_count = parse_chunk(buffer, 0, clock, rejections, first_line)
            if first_line == 1 and rejections and not parsed and b"=" not in buffer[:end]:
                raise Unclear(f"{source.title} is not line protocol: for other formats, name a table with --table")
            yield buffer[:end], first_line, parsed, rejections
            buffer, first_line = buffer[end:], first_line + line_count


class _Import:
    def __init__(self, writer: TableWriter, database: str, clock: Clock, dry_run: bool) -> None:
        self._writer, self._database, self._clock, self._dry_run = writer, database, clock, dry_run
        self._collisions = Collisions()
        self._tables = LineTables(writer.session, clock.precision, dry_run)

    def import_file(self, source: Source, say: Callable[..., None]) -> bool:
        stored = refused = truncated = 0
        with closing(RejectedRows(source, "", append=False)) as rejected:
            for text, first_line, parsed, rejections in _chunks(source, self._clock):
                self._collisions.reject(parsed, rejections)
                for lines in sorted(parsed, key=lambda lines: lines.numbers[0]):
                    self._write(lines, rejections)
                    stored += int(np.count_nonzero(lines.accepted))
                    truncated += int(np.count_nonzero(lines.remainders[lines.accepted]))
                refusals = _refusals(text, first_line, rejections)
                rejected.add(refusals)
                refused += len(refusals)
        if refused:
            say(*rejected.first, f"Rejected lines are in {rejected.path}, the reasons in {rejected.reasons_path}")
        if truncated:
            say(f"{truncated:,} timestamps were truncated to {self._clock.precision}")
        result = "are valid; nothing was written (--dry-run)" if self._dry_run else "were imported"
        say(f"{source.title}: {stored:,} of {stored + refused:,} lines {result}")
        return not refused

    def _write(self, lines: Lines, rejections: Rejections) -> None:
        batches = self._tables.rows(self._database, "", lines, rejections)
        for indexes, rows in () if self._dry_run else batches:
            described = zip(rows.shape.measurements, rows.shape.client_types, map(int, rows.categories), strict=True)
            schema = [index.TableColumn(*column) for column in described]
            if reason := self._writer.write(*rows.table, schema, rows.times, rows.columns):
                error = semantic_error(f"the server rejected some or all lines of this batch: {reason}")
                lines.reject(indexes, error, rejections)


def _refusals(text: bytes, first_line: int, rejections: Rejections) -> list[Refusal]:
    lines = text.decode(errors="backslashreplace").split("\n") if rejections else []
    return sorted(
        Refusal(number, f"Line {number}: {error.message}", lines[number - first_line])
        for error, numbers in rejections.groups()
        for number in numbers.tolist()
    )
