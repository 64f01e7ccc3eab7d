"""Plans files of rows and columns (CSV, JSON, Parquet, workbooks) as inputs for the tree or a table."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Protocol, cast

from iotdb_cluster.cli.import_export.files.added_columns import added_columns
from iotdb_cluster.cli.import_export.files.batch import ImportBatch
from iotdb_cluster.cli.import_export.files.conflicts import explain_changed_label, likely_cause
from iotdb_cluster.cli.import_export.files.convert import PartBatch, convert_part
from iotdb_cluster.cli.import_export.files.date_orders import check_common_order
from iotdb_cluster.cli.import_export.files.describe import describe_plan, format_utc_time
from iotdb_cluster.cli.import_export.files.input_table import InputPart
from iotdb_cluster.cli.import_export.files.options import DataFileError, NoRecords, Options
from iotdb_cluster.cli.import_export.files.other_devices import (
    StoredRowReader,
    find_changed_label,
    possible_label_targets,
)
from iotdb_cluster.cli.import_export.files.parsed_parts import PartFile
from iotdb_cluster.cli.import_export.files.plan import (
    ImportPlan,
    SeriesLookup,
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
from iotdb_cluster.cli.import_export.files.time_field_survey import time_targets, with_time_fields
from iotdb_cluster.cli.import_export.files.time_tags import no_stored_tags
from iotdb_cluster.tables.catalog import TableColumn


class ImportTable(Protocol):
    """The table that an import writes to. It has no columns if it does not exist yet."""

    columns: ColumnsByName
    earlier_names: Mapping[str, str]  # the present names of renamed tags and attributes
    spelled_names: Mapping[str, str]  # the stored names of spellings that got a suffix

    def create(self, columns: Sequence[TableColumn]) -> None: ...

    def tag_values(self, name: str, /) -> Collection[str] | None:
        """Return the values of a tag in the stored rows, or None if the user may not read them."""


class StoredRows(StoredRowReader, Protocol):
    """The rows that the table or the tree had before the import."""

    def overlap(self, plan: ImportPlan) -> int | None:
        """Return the time of a stored row that the file may replace, or None if there is none."""


def column_inputs(
    sources: Sequence[InputSource],
    options: Options,
    screen: ImportReporter,
    series_lookup: SeriesLookup,
    table: ImportTable | None = None,
    stored: StoredRows | None = None,
) -> list[PlannedInput]:
    """Plan all files of an import together. Without a `table`, they go into the tree."""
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
    overlapping = overlapping_in_tree(plans, series_lookup) if existing is None else overlapping_in_table(plans)
    if search is not None and not search.has_equal_times:
        overlapping = set()
    return [
        _ColumnInput(plan, series_lookup, table, stored, may_overwrite=number in overlapping)
        for number, plan in enumerate(plans)
    ]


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
        stored: StoredRows | None,
        *,
        may_overwrite: bool,
    ) -> None:
        self._table = table
        self._stored = stored
        self._plan, self._series_lookup = plan, series_lookup
        self.source, self.header, self.is_plain = plan.source, plan.layout.header_line, plan.is_plain
        self.device_rows = plan.rows * len({target.device for target in plan.targets})
        self.may_overwrite = may_overwrite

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

    @cached_property
    def _overlap(self) -> int | None:
        return None if self._stored is None else self._stored.overlap(self._plan)

    def check_stored_rows(self, screen: ImportReporter) -> None:
        if self._stored is None or self._overlap is None:
            return
        headers = [target.header for target in self._plan.targets]
        if not possible_label_targets(self._convert((0, next(self._plan.parts()))), headers):
            return
        with screen.track_progress(self, "comparing with stored rows") as progress:
            changed = find_changed_label(self.batches(InputScan(progress)), headers, self._stored)
        if changed is not None:
            raise DataFileError(explain_changed_label(self._plan, changed))

    def describe(self) -> list[str]:
        lines = describe_plan(self._plan, self._series_lookup)
        if self._overlap is not None:
            options = self._plan.time_reader.options
            stored, remedy = "the table already has rows with these tags", "tag (--tag or --file-tag)"
            if self._table is None:
                stored, remedy = "these series already have points", "path (--device or --device-column)"
            lines.append(
                f"  warning: {stored} in this period, such as at {format_utc_time(self._overlap, options.precision)}. "
                f"Values with the same time are replaced; another device needs its own {remedy}"
            )
        return lines

    def as_rejected(self, records: list[str]) -> list[str]:
        table = self._plan.table
        if not self._plan.time_reader.options.formula_escape:
            return records
        separator = table.layout.dialect.separator
        return escape_records(records, separator, has_escapes=table.has_escapes, has_quotes=table.has_quotes)

    def new_columns(self) -> Iterator[NewColumn]:
        return added_columns(self._plan, () if self._table is None else self._table.columns)

    def label_of(self, cell: InputCell, target: int) -> str:
        headers = [column.header for column in self._plan.targets]
        labels = possible_label_targets(cell.batch, headers)
        return headers[target] if target in labels else ""

    def conflict_cause(self, first: InputCell, second: InputCell) -> str:
        cells = self._text_cells(first)
        other_cells = cells if second.batch is first.batch else self._text_cells(second)
        return likely_cause(self._plan, (cells, first.row), (other_cells, second.row))
