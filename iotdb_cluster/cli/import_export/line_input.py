"""Reads files of Influx line protocol as inputs for tables or the tree."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from iotdb_cluster.cli.import_export.files.added_columns import NAME_TAG_REMEDY, exclusion_remedy
from iotdb_cluster.cli.import_export.files.batch import ImportBatch, RefusedRecord, TableTablet, TabletOrigin
from iotdb_cluster.cli.import_export.files.extents import TableExtent, TimeSpan, TreeExtent, covering_span, extend_span
from iotdb_cluster.cli.import_export.files.name_tags import name_tags
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options
from iotdb_cluster.cli.import_export.files.planned_input import ImportReporter, InputScan, NewColumn, PlannedInput
from iotdb_cluster.cli.import_export.files.planning import device_prefix
from iotdb_cluster.cli.import_export.files.prefetch import prefetch_map
from iotdb_cluster.cli.import_export.files.sources import READ_ERRORS, InputSource, open_decompressed
from iotdb_cluster.cli.import_export.import_catalog import ImportCatalog
from iotdb_cluster.cli.import_export.line_names import LineNames, add_tags
from iotdb_cluster.cli.import_export.line_survey import UNITS_NS, LineChunk, LineContext, LineFile, LineSurvey
from iotdb_cluster.cli.import_export.line_tables import LineTables
from iotdb_cluster.cli.import_export.tree_rows import tree_tablets
from iotdb_cluster.common.blocks import Devices
from iotdb_cluster.common.columns import Array, Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.common.warning_text import WarningText, labeled
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.tables.catalog import DEFAULT_POLICY, Category, LineSource, TableColumn
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.line_protocol.fitting import table_rows
from iotdb_cluster.tables.line_protocol.lines import LineKey, Lines, Rejections
from iotdb_cluster.tables.line_protocol.parser import LineTimeRules, parse_chunk
from iotdb_cluster.tables.line_protocol.targets import LineTarget, table_scope
from iotdb_cluster.tables.line_protocol.tokens import record_end
from iotdb_cluster.tables.rows import TableRows

REMARKS_MAX = 40  # limits the notes about renamed tables and columns


def line_inputs(
    sources: Sequence[InputSource], options: Options, catalog: ImportCatalog, screen: ImportReporter
) -> list[PlannedInput]:
    """Survey all line protocol files of an import together, and return an input for each."""
    if options.database is None and options.device is None:
        raise DataFileError("line protocol needs --database for tables, or --device for the tree")
    # --zone is for times without an offset, so it rightly has no effect.
    options.refuse_others({"encoding", "rename", "types", "file_tags", "default_policy", "zone_given"}, "line protocol")
    if set(options.types.values()) - {ClientType.DOUBLE}:
        raise DataFileError("line protocol states its types: --type can only store its integers as DOUBLE")
    if options.time_format not in (None, *UNITS_NS):
        raise DataFileError("--time-format must be s, ms, us or ns for line protocol")
    files = []
    with closing(LineSurvey(options)) as survey:
        for source in sources:
            with screen.track_progress(source, "analysing") as progress:
                files.append(survey.read(source, progress))
        # The survey compares the names in the files. Renaming, and paths, can make different ones equal.
        may_overwrite = bool(options.rename) or options.database is None or survey.may_overwrite()
    database = (options.database or "").lower()
    main = min(survey.databases, key=lambda name: name.lower() != database, default="")
    policies = list(survey.declared_policies.get(main, ()))
    if database and (len(policies) > 1 or options.default_policy) and options.default_policy not in policies:
        raise DataFileError(
            f"the export has the retention policies {', '.join(policies) or '(none)'}, and does not say which is the "
            "default, whose tables senders will write: use --default-policy with the one that SHOW RETENTION POLICIES "
            "in InfluxDB marks"
        )
    tables = {writes: LineTables(catalog.table_session, options.precision, not writes) for writes in (False, True)}
    plan = _LineImportPlan(options, survey, LineNames(survey, options), main, tables, may_overwrite)
    return [_LineInput(file, plan) for file in files]


@dataclass(frozen=True)
class _LineImportPlan:
    """The plan shared by all line protocol files of an import."""

    options: Options
    survey: LineSurvey
    names: LineNames
    main_database: str  # among those of an export, the one whose measurements keep their names
    tables: dict[bool, LineTables]  # by `InputScan.writes`
    may_overwrite: bool

    def origin(self, context: LineContext) -> str:
        return "" if context.database == self.main_database else context.database

    def distinct_name(self, measurement: str, context: LineContext) -> str:
        """Return a name for the measurement that differs between databases and retention policies."""
        policy = self.survey.policy(context)
        return "__".join(filter(None, (measurement, self.origin(context), "" if policy == DEFAULT_POLICY else policy)))


@dataclass(kw_only=True)
class _LineBatch(ImportBatch):
    """A batch from one chunk of line protocol. Row i is line i of the chunk."""

    chunk: LineChunk
    text: bytes

    @cached_property
    def _line_starts(self) -> Int64Array:
        return np.append(0, np.flatnonzero(np.frombuffer(self.text, np.uint8) == ord("\n")) + 1)

    def refusal(self, row: int, reason: str) -> RefusedRecord:
        start, line = int(self._line_starts[row]), self.chunk.first_line + row
        point = self.text[start : record_end(self.text, start)].removesuffix(b"\n").decode(errors="backslashreplace")
        return RefusedRecord(line, f"Line {line}{reason}", point, self.chunk.context.directives)


class _LineInput(PlannedInput):
    record_name = "lines"
    scans_in_dry_run = True

    def __init__(self, file: LineFile, plan: _LineImportPlan) -> None:
        self._file, self._plan = file, plan
        self.source, self.device_rows, self.may_overwrite = file.source, file.points, plan.may_overwrite
        if len(plan.survey.databases) > 1:  # so that an import of the rejected lines chooses the same tables
            self.header = f"# CONTEXT-DATABASE:{plan.main_database}"
        self._clock = LineTimeRules(UNITS_NS[file.unit], plan.options.precision, None)
        self._prefix = device_prefix(file.source, plan.options)
        self._name_tags = name_tags(file.source, plan.options)
        if clashes := self._name_tags.keys() & {tag for tags in plan.names.tags.values() for tag in tags}:
            raise DataFileError(f"the lines have their own tag {min(clashes)}: give --file-tag another name")
        self._truncated = 0
        self._remarks: dict[str, None] = {}

    def describe(self) -> list[str]:
        lines = count_of(self._file.points, "lines")
        return [
            f"{self.title}: {lines} of line protocol, with timestamps in {self._file.unit}",
            *self._file.tally.describe(),
        ]

    def line_summary(self, _stored_rows: int, _rejected_rows: int, rejected_lines: int) -> str:
        return self._file.tally.summary(rejected_lines)

    @cached_property
    def _targets(self) -> list[tuple[str, dict[LineKey, str], LineTarget]]:
        """Each measurement that goes into a table, with the new names of its keys and that table as it is now."""
        plan, database = self._plan, self._plan.options.database
        targets = []
        for context, measurement in self._file.measurements if database else ():
            name, keys = plan.names.written_keys(measurement, plan.survey.keys[measurement])
            source = LineSource(str(database), context.policy, name)
            if keys and (
                target := plan.tables[False].target(source, context.database, is_main=not plan.origin(context))
            ):
                targets.append((measurement, keys, target))
        return targets

    def new_columns(self) -> Iterator[NewColumn]:
        for _, keys, target in self._targets:
            stored = {*target.columns, *target.renamed_labels, *(column.spelling for column in target.columns.values())}
            written = [(new, key.category is Category.TAG, exclusion_remedy(key.name)) for key, new in keys.items()]
            written += [(tag, True, NAME_TAG_REMEDY.format(tag)) for tag in self._name_tags]
            for column, is_tag, remedy in written:
                if stored.isdisjoint((column, column.lower())):
                    yield NewColumn(*target.scope, column.lower(), is_tag, remedy)

    def extents(self) -> Iterator[TableExtent | TreeExtent]:
        spans = {measurement: TimeSpan(*map(self._stored_time, span)) for measurement, span in self._file.spans.items()}
        if self._plan.options.database is None and spans:
            yield TreeExtent(self._device_spans, (self._prefix, covering_span(spans.values())))
        for measurement, _, target in self._targets:
            yield TableExtent.of_values(*target.scope, spans[measurement], self._tag_values(measurement))

    def _stored_time(self, time: int) -> int:
        return max(INT64_MIN + 1, min(time * self._clock.unit_ns // self._clock.stored_unit_ns, INT64_MAX))

    def _tag_values(self, measurement: str) -> list[str] | None:
        values = self._file.tag_values.get(measurement)
        if values is None or any(b"\\" in value for value in values):  # older tables store backslashes differently
            return None
        return [*(value.decode() for value in values), *self._name_tags.values()]

    def _device_spans(self) -> dict[str, TimeSpan]:
        spans: dict[str, TimeSpan] = {}
        for tablet in (tablet for batch in self.batches(InputScan()) for tablet in batch.tablets):
            extend_span(spans, tablet.device, TimeSpan(int(tablet.times.min()), int(tablet.times.max())))
        return spans

    def writes_attributes(self) -> bool:
        for _, keys, target in self._targets:
            written = {name.lower() for name in (*keys.values(), *self._name_tags)}
            for name, column in (*target.columns.items(), *target.renamed_labels.items()):
                spellings = name, (column.spelling or name).lower()
                if column.category is Category.ATTRIBUTE and not written.isdisjoint(spellings):
                    return True
        return False

    def separation_advice(self, _column: str) -> str:
        if self._plan.options.database is None:
            return "use another --device"
        return "add the tag that tells them apart, as with --file-tag NAME"

    def remarks(self) -> list[str]:
        truncated = f"{self._truncated:,} timestamps were truncated to {self._clock.precision}"
        return [*self._remarks, truncated] if self._truncated else [*self._remarks]

    def _remark(self, text: str) -> None:
        if len(self._remarks) < REMARKS_MAX:
            self._remarks[text] = None

    def batches(self, scan: InputScan) -> Iterator[ImportBatch]:
        self._truncated, self._remarks = 0, {}
        plan, database = self._plan, self._plan.options.database
        policy = plan.survey.default_policy(plan.main_database)
        if database and policy and (reason := plan.tables[scan.writes].create_database(database, policy)):
            warning = WarningText(f"{policy} did not become the default retention policy of {database}: {reason}")
            self._remark(labeled(warning, lower=True))
        for batch, (parsed, rejections) in prefetch_map(self._read(scan), self._parse):
            self._convert(batch, parsed, rejections, scan)
            yield batch

    def _read(self, scan: InputScan) -> Iterator[_LineBatch]:
        file, raw = open_decompressed(self._file.path)
        offset = 0
        with file, raw:
            for position, chunk in enumerate(self._file.chunks):
                try:
                    text = file.read(chunk.offset + chunk.size - offset)[chunk.offset - offset :]
                except READ_ERRORS as error:
                    raise DataFileError(
                        f"{self.title} cannot be read after line {chunk.first_line - 1}: {error}"
                    ) from None
                if len(text) < chunk.size:
                    raise DataFileError(f"{self.title} has changed during the import")
                offset = chunk.offset + chunk.size
                scan.progress(raw.tell())
                if scan.includes(position):
                    yield _LineBatch(position=position, chunk=chunk, text=text)

    def _parse(self, batch: _LineBatch) -> tuple[list[Lines], Rejections]:
        rejections, chunk = Rejections(), batch.chunk
        if (parsed := self._file.take_parsed(chunk, self._clock)) is None:
            parsed, _, line_count = parse_chunk(batch.text, 0, self._clock, rejections, chunk.first_line, chunk.size)
        else:
            line_count = max(int(lines.numbers[-1]) for lines in parsed) - chunk.first_line + 1
        batch.is_refused = np.zeros(line_count, np.bool_)
        return sorted(parsed, key=lambda lines: lines.numbers[0]), rejections

    def _convert(self, batch: _LineBatch, parsed: list[Lines], rejections: Rejections, scan: InputScan) -> None:
        counts = batch.counts
        # A line that cannot be parsed counts as one value.
        batch.rows = counts.read = counts.rejected = sum(len(numbers) for _, numbers in rejections.groups())
        for original in parsed:
            values = int(np.count_nonzero(~original.is_tag()))
            batch.rows += len(original.numbers)
            counts.read += values
            lines = self._plan.names.apply(original, rejections)
            if len(lines.values) < len(original.values):
                counts.excluded += values - int(np.count_nonzero(~lines.is_tag()))
            if not len(lines.numbers):
                continue
            if self._plan.options.database is None:
                self._add_to_tree(batch, lines, rejections)
            else:
                self._add_to_table(batch, lines, rejections, scan)
            if not lines.accepted.all():
                counts.rejected += int(np.count_nonzero(~lines.is_tag() & ~lines.accepted.take(lines.rows)))
            self._truncated += int(np.count_nonzero(lines.remainders[lines.accepted]))
        for error, numbers in rejections.groups():
            rows = numbers - batch.chunk.first_line
            batch.refusals += [batch.refusal(row, f": {error.message}") for row in rows.tolist()]

    def _add_to_table(self, batch: _LineBatch, lines: Lines, rejections: Rejections, scan: InputScan) -> None:
        plan, context, database = self._plan, batch.chunk.context, str(self._plan.options.database)
        add_tags(lines, self._name_tags)
        doubles, names = plan.names.doubles[lines.measurement], {key.name.lower() for key in lines.keys}
        for indexes, rows in plan.tables[scan.writes].rows(
            database,
            context.policy,
            lines,
            rejections,
            origin=context.database,
            is_main=not plan.origin(context),
            doubles=doubles,
        ):
            tablet, origin = _build_tablet(batch, lines, indexes, rows)
            if not (
                scan.writes or scan.names_stored_tables
            ):  # sources get different tables only when those are created
                tablet.devices = Devices([plan.distinct_name(lines.measurement, context)])
            batch.add(tablet, origin)
            if rows.table.table != lines.table:
                self._remark(f"{'/'.join(filter(None, (*context, lines.measurement)))} is stored in {rows.table}")
            for name in sorted(set(rows.shape.measurements) - names):
                cause = "the name without the suffix is in use" if "__" in name else "it was renamed"
                self._remark(f"{rows.table} has the column {name}, because {cause}")

    def _add_to_tree(self, batch: _LineBatch, lines: Lines, rejections: Rejections) -> None:
        names, columns = self._plan.names, {}
        for index, key in enumerate(lines.keys):
            kinds = {key.type, key.type if key.category is Category.TAG else names.types[lines.measurement][key.name]}
            if key.name in names.doubles[lines.measurement]:
                kinds = {ClientType.DOUBLE if kind is ClientType.INT64 else kind for kind in kinds}
            if len(kinds) > 1:
                error = semantic_error(f"field type conflict: '{key.name}' is not {key.type.name} in earlier lines")
                lines.reject(lines.rows[lines.columns == index], error, rejections)
            columns[key] = TableColumn(key.name, min(kinds), key.category)
        scope = table_scope("", self._plan.distinct_name(lines.measurement, batch.chunk.context))
        levels = sorted(names.tags[lines.measurement])
        for indexes, rows in table_rows(lines, scope, columns, sparse=False):
            for tablet, origin in tree_tablets(*_build_tablet(batch, lines, indexes, rows), self._prefix, levels):
                batch.add(tablet, origin)


def _build_tablet(batch: _LineBatch, lines: Lines, indexes: Array, rows: TableRows) -> tuple[TableTablet, TabletOrigin]:
    tablet = TableTablet(
        Devices([rows.table.table]), rows.shape, rows.times, rows.columns, None, rows.table.database, rows.categories
    )
    # Lines have no column numbers. Unlike a position in the tablet, a hash of the name is the same in every scan.
    named = zip(rows.shape.measurements, rows.categories, strict=True)
    targets = tuple(-1 if category is Category.TAG else hash(name) % 2**32 for name, category in named)
    return tablet, TabletOrigin(lines.numbers[indexes] - batch.chunk.first_line, targets, lines.remainders[indexes])
