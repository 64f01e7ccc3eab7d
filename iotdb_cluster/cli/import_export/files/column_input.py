"""Plans files of rows and columns (CSV, JSON, Parquet, workbooks) as inputs for the tree or a table."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Protocol, cast

from iotdb_cluster.cli.import_export.files.added_columns import added_columns
from iotdb_cluster.cli.import_export.files.batch import ImportBatch
from iotdb_cluster.cli.import_export.files.conflicts import likely_cause, may_name_device, separation_advice
from iotdb_cluster.cli.import_export.files.convert import PartBatch, convert_part
from iotdb_cluster.cli.import_export.files.date_orders import check_common_order
from iotdb_cluster.cli.import_export.files.describe import describe_plan
from iotdb_cluster.cli.import_export.files.extents import TableExtent, TimeSpan, TreeExtent, covering_span, extend_span
from iotdb_cluster.cli.import_export.files.input_table import InputPart
from iotdb_cluster.cli.import_export.files.options import DataFileError, NoRecords, Options
from iotdb_cluster.cli.import_export.files.parsed_parts import PartFile
from iotdb_cluster.cli.import_export.files.plan import (
    ImportPlan,
    SeriesLookup,
    TargetTable,
    check_na_columns,
    check_rounding,
    check_units,
    overlapping_in_tree,
    reconcile_tree_plans,
)
from iotdb_cluster.cli.import_export.files.planned_input import (
    ImportReporter,
    InputCell,
    InputScan,
    NewColumn,
    PlannedInput,
)
from iotdb_cluster.cli.import_export.files.planning import plan_file
from iotdb_cluster.cli.import_export.files.prefetch import prefetch_map
from iotdb_cluster.cli.import_export.files.record_escapes import escape_records
from iotdb_cluster.cli.import_export.files.records import PartCells
from iotdb_cluster.cli.import_export.files.sources import InputSource
from iotdb_cluster.cli.import_export.files.table_plan import (
    ColumnNames,
    ColumnsByName,
    explicit_definition,
    overlapping_in_table,
    reconcile_table_plans,
)
from iotdb_cluster.cli.import_export.files.tag_search import search_tag
from iotdb_cluster.cli.import_export.files.tags import TagKey
from iotdb_cluster.cli.import_export.files.text_blocks import parse_block_tag
from iotdb_cluster.cli.import_export.files.text_lines import LineTally
from iotdb_cluster.cli.import_export.files.time_field_survey import time_targets, with_time_fields
from iotdb_cluster.cli.import_export.files.time_tags import no_stored_tags
from iotdb_cluster.tables.catalog import Category, TableColumn


class ImportTable(Protocol):
    """The table that an import writes to. It has no columns if it does not exist yet."""

    columns: ColumnsByName
    earlier_names: Mapping[str, str]  # the present names of renamed tags and attributes
    spelled_names: Mapping[str, str]  # the stored names of spellings that got a suffix

    def create(self, columns: Sequence[TableColumn]) -> None: ...

    def tag_values(self, name: str, /) -> Collection[str] | None:
        """Return the values of a tag in the stored rows, or None if the user may not read them."""


def column_inputs(
    sources: Sequence[InputSource],
    options: Options,
    screen: ImportReporter,
    series_lookup: SeriesLookup,
    table: ImportTable | None = None,
) -> list[PlannedInput]:
    """Plan all files of an import together. Without a `table`, they go into the tree."""
    options = _with_layout_tags(options)
    existing = None if table is None else table.columns
    names = ColumnNames({}, {}) if table is None else ColumnNames(table.earlier_names, table.spelled_names)
    plans = _plan_files(sources, options, screen, table, names)
    if names.has_changed:
        plans = _plan_files([plan.source for plan in plans], options, screen, table, names)
    if not plans:
        raise NoRecords("No records!")
    if existing is None:
        plans = reconcile_tree_plans(plans)
    else:
        plans = reconcile_table_plans(plans, existing, names.found_tag, names.earlier)
    search = None
    if existing is not None and not existing and not names.found_tag and overlapping_in_table(plans):
        search = search_tag(plans, options, screen)
        if search is not None and search.tag:
            names.found_tag = search.tag
            plans = _plan_files([plan.source for plan in plans], options, screen, table, names)
            plans = reconcile_table_plans(plans, existing, names.found_tag)
    for plan in plans:
        if plan.tag_question:
            raise _file_error(plan.tag_question, plan.source, sources)
    check_common_order({plan.source.title: choice for plan in plans if (choice := plan.time_reader.order_choice)})
    plans = [_with_time_fields(plan, sources, screen, series_lookup) for plan in plans]
    check_rounding(plans, series_lookup)
    check_units(plans, series_lookup)
    check_na_columns(plans, series_lookup)
    overlapping = overlapping_in_tree(plans, series_lookup) if existing is None else overlapping_in_table(plans)
    if search is not None and not search.has_equal_times:
        overlapping = set()
    return [
        _ColumnInput(plan, series_lookup, table, may_overwrite=number in overlapping)
        for number, plan in enumerate(plans)
    ]


def _with_layout_tags(options: Options) -> Options:
    """Add the columns of --block-tag and --group-column to the tags."""
    names = [options.block_tag and parse_block_tag(options.block_tag)[0], options.group_column]
    added = (name for name in names if name and name not in options.device_columns)
    return replace(options, device_columns=(*options.device_columns, *added))


def _plan_files(
    sources: Sequence[InputSource],
    options: Options,
    screen: ImportReporter,
    table: ImportTable | None,
    names: ColumnNames,
) -> list[ImportPlan]:
    existing, stored_tags = (None, no_stored_tags) if table is None else (table.columns, table.tag_values)
    plans = []
    part_file = PartFile()
    for source in sources:
        try:
            with screen.track_progress(source, "analysing") as progress:
                plans.append(plan_file(source, options, progress, existing, names, part_file, stored_tags))
        except DataFileError as error:
            if len(sources) == 1:
                raise
            if isinstance(error, NoRecords):
                screen.print_lines(f"{source.title}: skipped: {error}")
                continue
            raise _file_error(str(error), source, sources) from None
    return plans


def _with_time_fields(
    plan: ImportPlan, sources: Sequence[InputSource], screen: ImportReporter, series_lookup: SeriesLookup
) -> ImportPlan:
    if not (targets := time_targets(plan, series_lookup)):
        return plan
    try:
        with screen.track_progress(plan.source, "checking times") as progress:
            return with_time_fields(plan, targets, progress)
    except DataFileError as error:
        raise _file_error(str(error), plan.source, sources) from None


def _file_error(message: str, source: InputSource, sources: Sequence[InputSource]) -> DataFileError:
    """Return the error of one file, with its name if the command has several."""
    hint = " (--sheet NAME imports one sheet only)" if source.sheet else ""
    return DataFileError(message if len(sources) == 1 else f"{source.title}: {message}{hint}")


class _ColumnInput(PlannedInput):
    def __init__(
        self,
        plan: ImportPlan,
        series_lookup: SeriesLookup,
        table: ImportTable | None,
        *,
        may_overwrite: bool,
    ) -> None:
        self._table = table
        self._plan, self._series_lookup = plan, series_lookup
        self.source, self.header, self.is_plain = plan.source, plan.layout.header_line, plan.is_plain
        self.device_rows = plan.rows * len({target.device for target in plan.targets})
        self.may_overwrite = may_overwrite
        self.is_undated = plan.is_undated

    def batches(self, scan: InputScan) -> Iterator[ImportBatch]:
        if scan.writes and self._table is not None and (definition := explicit_definition(self._plan)):
            self._table.create(definition)
        parts = (numbered for numbered in enumerate(self._plan.parts(scan.progress)) if scan.includes(numbered[0]))
        return (batch for _, batch in prefetch_map(parts, self._convert))

    def _convert(self, numbered: tuple[int, InputPart]) -> ImportBatch:
        batch = convert_part(self._plan, numbered[1], self._series_lookup, may_reuse=True)
        batch.position, batch.convert_again = numbered[0], lambda: self._convert(numbered)
        return batch

    def _text_cells(self, cell: InputCell) -> PartCells:
        return cast(PartBatch, cell.batch).part.cells(self._plan.layout.width)

    def describe(self) -> list[str]:
        return describe_plan(self._plan, self._series_lookup)

    def extents(self) -> Iterator[TableExtent | TreeExtent]:
        plan = self._plan
        spans = {
            key: TimeSpan(summary.min_time, summary.max_time)
            for key, summary in plan.keys.items()
            if summary.min_time <= summary.max_time
        }
        if plan.target_table is None:
            devices: dict[str, TimeSpan] = {}
            for key, span in spans.items():
                for device in {item.device for item in plan.destinations(key, self._series_lookup) or ()}:
                    extend_span(devices, device, span)
            yield TreeExtent(lambda: devices)
        elif spans and self._table is not None and self._table.columns:
            yield from self._table_extents(plan.target_table, self._table.columns, spans)

    def _table_extents(
        self, table: TargetTable, existing: ColumnsByName, spans: Mapping[TagKey, TimeSpan]
    ) -> Iterator[TableExtent]:
        values = {name: {value} for name, value in table.name_tags.items()}
        values |= {name: {key[index] for key in spans} for index, name in enumerate(table.tags)}
        if any(name not in existing and "" not in each for name, each in values.items()):
            return  # a new tag is null in all stored rows
        devices: dict[TagKey, TimeSpan] = {}
        for key, span in spans.items():
            extend_span(devices, key[: len(table.tags)], span)
        yield TableExtent(
            table.database,
            table.name,
            covering_span(spans.values()),
            lambda name: values.get(name, ("",)),
            lambda tags: devices.get(tuple(tags.get(name, "") for name in table.tags)),
            self._written_columns,
            lambda: None if self._plan.parsed is None else self._plan.parsed.sorted_times(self._plan.rows),
        )

    @cached_property
    def _written_columns(self) -> set[str]:
        keys = {self._plan.layout_key(key): key for key in self._plan.keys}.values()
        return {item.measurement for key in keys for item in self._plan.destinations(key, self._series_lookup) or ()}

    def line_summary(self, stored_rows: int, rejected_rows: int, rejected_lines: int) -> str:
        if (tally := self._plan.table.lines()) is not None:
            return tally.summary(rejected_lines)
        rows = self._plan.rows
        return LineTally(read=rows, empty=rows - stored_rows - rejected_rows).summary(rejected_rows, "rows")

    def block_start_between(self, line: int, later_line: int) -> int | None:
        tally = self._plan.table.lines() or LineTally()
        return next((start for start in tally.block_starts if line < start < later_line), None)

    def writes_attributes(self) -> bool:
        columns = () if self._plan.target_table is None else self._plan.target_table.columns.values()
        return any(column.category is Category.ATTRIBUTE and column.name in self._written_columns for column in columns)

    def separation_advice(self, column: str) -> str:
        return separation_advice(self._plan, self._convert((0, next(self._plan.parts()))), column)

    def as_rejected(self, records: list[str]) -> list[str]:
        table = self._plan.table
        if not self._plan.time_reader.options.formula_escape:
            return records
        separator = table.layout.dialect.separator
        return escape_records(records, separator, has_escapes=table.has_escapes, has_quotes=table.has_quotes)

    def new_columns(self) -> Iterator[NewColumn]:
        return added_columns(self._plan, () if self._table is None else self._table.columns)

    def label_of(self, cell: InputCell, target: int) -> str:
        return self._plan.targets[target].header if may_name_device(self._plan, cell.batch, target) else ""

    def conflict_cause(self, first: InputCell, second: InputCell, in_blocks: bool) -> str:
        cells = self._text_cells(first)
        other_cells = cells if second.batch is first.batch else self._text_cells(second)
        return likely_cause(self._plan, (cells, first.row), (other_cells, second.row), in_blocks)
