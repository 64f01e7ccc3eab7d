"""Builds the import plan for a file by examining all of its rows."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import islice

from iotdb_cluster.cli.import_export.files.cell_formats import FormatChoices
from iotdb_cluster.cli.import_export.files.column_groups import with_row_per_group
from iotdb_cluster.cli.import_export.files.column_roles import (
    CellShape,
    classify_columns,
    is_export_header,
    resolve_column,
)
from iotdb_cluster.cli.import_export.files.day_rows import with_row_per_interval
from iotdb_cluster.cli.import_export.files.evidence import NON_NUMERIC_EXAMPLES_MAX
from iotdb_cluster.cli.import_export.files.formats.base import InputFile
from iotdb_cluster.cli.import_export.files.formats.delimited import BackslashQuotes
from iotdb_cluster.cli.import_export.files.formats.registry import open_table
from iotdb_cluster.cli.import_export.files.formulas import unescape_texts
from iotdb_cluster.cli.import_export.files.header_fit import fit_header
from iotdb_cluster.cli.import_export.files.headers import declared_categories, parse_header
from iotdb_cluster.cli.import_export.files.input_table import InputTable, ProgressCallback
from iotdb_cluster.cli.import_export.files.inputs import stem_of
from iotdb_cluster.cli.import_export.files.intervals import with_interval_starts
from iotdb_cluster.cli.import_export.files.layout import FileLayout
from iotdb_cluster.cli.import_export.files.name_tags import name_tags
from iotdb_cluster.cli.import_export.files.number_tags import number_texts
from iotdb_cluster.cli.import_export.files.options import DataFileError, DateOrder, NoRecords, Options, assignment
from iotdb_cluster.cli.import_export.files.parsed_parts import ParsedParts, PartFile
from iotdb_cluster.cli.import_export.files.paths import (
    exact_node,
    is_series_path,
    make_unique,
    simple_node,
    try_parse_path,
)
from iotdb_cluster.cli.import_export.files.plan import (
    FLOATING_TYPES,
    ColumnTarget,
    FoundTag,
    ImportPlan,
    KeySummary,
    TargetTable,
    reconcile_tree_plans,
)
from iotdb_cluster.cli.import_export.files.planned_input import ImportReporter
from iotdb_cluster.cli.import_export.files.redundant_columns import redundancy_candidates
from iotdb_cluster.cli.import_export.files.signal_times import (
    Signal,
    are_stated_signals,
    check_signal_times,
    compared_time_columns,
    find_signals,
)
from iotdb_cluster.cli.import_export.files.sources import READ_ERRORS, InputSource
from iotdb_cluster.cli.import_export.files.stated_orders import DateComparison
from iotdb_cluster.cli.import_export.files.survey import FileSurvey
from iotdb_cluster.cli.import_export.files.table_plan import (
    ColumnNames,
    ColumnsByName,
    column_names,
    find_table_time_columns,
    is_split_column,
    reconcile_table_plans,
    table_tag_columns,
)
from iotdb_cluster.cli.import_export.files.table_tags import may_search_tag, possible_tags
from iotdb_cluster.cli.import_export.files.tag_search import search_tag
from iotdb_cluster.cli.import_export.files.tag_types import TagTypes
from iotdb_cluster.cli.import_export.files.tags import TagColumns, is_value_name, suspected_tags, tag_columns
from iotdb_cluster.cli.import_export.files.time_columns import find_time_columns
from iotdb_cluster.cli.import_export.files.time_fields import reader_of_times
from iotdb_cluster.cli.import_export.files.time_reader import TimeColumns, TimeReader
from iotdb_cluster.cli.import_export.files.time_rules import (
    check_times,
    choose_time_rule,
    infer_order,
    needs_zone,
    time_columns_of,
)
from iotdb_cluster.cli.import_export.files.time_tags import (
    StoredTags,
    have_clocks,
    no_stored_tags,
    tag_texts,
    with_tag_texts,
)
from iotdb_cluster.cli.import_export.files.undated import check_key, check_stored_key, with_hidden_time
from iotdb_cluster.cli.import_export.files.values import NO_VALUE, NULL_MARKS, CellFormat
from iotdb_cluster.cli.import_export.files.zones import ZoneChoice, default_zone, find_zone_column
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.schema import ROOT, join_path, split_device
from iotdb_cluster.schema.inference import WHOLE_COLUMN_RULES, ValueClass, series_type
from iotdb_cluster.tables.catalog import HIDDEN_TIME

KEPT_FILE_BYTES_MIN = 1 << 20  # a smaller file is parsed again
_STRING_TYPES = (ClientType.TEXT, ClientType.STRING)
_PASSES_MAX = 6  # a file is read again if its numbers or times have another format than its first part suggests


def plan_file(
    source: InputSource,
    options: Options,
    progress: ProgressCallback = lambda _: None,
    existing: ColumnsByName | None = None,
    shared: ColumnNames | None = None,
    part_file: PartFile | None = None,
    stored_tags: StoredTags = no_stored_tags,
) -> ImportPlan:
    """Read a file, usually once, and return its import plan. Raise `DataFileError` if it is ambiguous or unreadable.

    `existing` holds the columns of `options.table`, or None for the tree. `shared` holds the column names that were
    assigned to the command's other files. `part_file` receives the parsed parts of a large text file.
    """

    if options.is_undated:
        options = replace(options, time=(HIDDEN_TIME,))

    def plan(file: InputFile) -> ImportPlan:
        table = open_table(file)
        if options.formula_escape and (table.is_csv or (not table.has_quotes and source.name.endswith(".failed"))):
            layout = replace(table.layout, names=unescape_texts(table.layout.names))
            table = replace(table, layout=layout, has_escapes=True)
        table = replace(table, layout=fit_header(table.layout, options, existing or {}))
        table = with_row_per_group(table, options, existing or ())
        if options.is_undated:
            if not existing:
                check_key(table.layout, options)
            table = with_hidden_time(table)
        names = shared or ColumnNames({}, {})
        starts_table = existing is not None and not existing and names.is_empty
        planner = _rewritten_planner(table, options, existing, names)
        if starts_table and (tag := planner.tag_of_first_part(source)):
            names.found_tag = tag
            planner = _rewritten_planner(table, options, existing, names)
        is_kept = planner.table.is_csv and source.size > KEPT_FILE_BYTES_MIN
        planner = replace(planner, part_file=part_file if is_kept else None)
        first_plan = planner.plan(source, progress)
        if options.reference and existing and (target := first_plan.target_table) is not None:
            check_stored_key(existing, {*target.tags, *target.name_tags}, table.layout)
        texts = planner.time_tag_texts(first_plan, stored_tags) | planner.number_tag_texts(first_plan, stored_tags)
        if not texts:
            return first_plan
        return replace(planner, table=with_tag_texts(planner.table, texts)).plan(source, progress)

    try:
        try:
            return plan(InputFile(source, options))
        except BackslashQuotes:
            return plan(InputFile(source, options, backslashes=True))
    except (*READ_ERRORS, UnicodeDecodeError) as error:
        raise DataFileError(f"the file cannot be read: {error}") from None


def _rewritten_planner(
    table: InputTable, options: Options, existing: ColumnsByName | None, names: ColumnNames
) -> _Planner:
    """Rewrite the intervals of a table as times, and return its planner."""

    def planner_for(tags: tuple[int, ...]) -> _Planner:
        rows = with_row_per_interval(table, options, existing or (), tags)
        return _Planner.of(with_interval_starts(rows, options), options, existing, names)

    if options.is_undated:
        return _Planner.of(table, options, existing, names)
    planner = planner_for(())
    # The tags of a day's row are known only now, and each of its intervals needs them.
    return planner if planner.table.clock_column is None else planner_for(planner.tags.indexes)


@dataclass(frozen=True)
class _Planner:
    """Builds the import plan of one file, given the role of each column: time, tag or value."""

    table: InputTable
    options: Options
    time: TimeColumns
    tags: TagColumns
    values: tuple[int, ...]
    renamed: dict[int, str]  # "" excludes the column
    types: dict[int, ClientType]  # from --type
    columns: dict[int, str] | None  # the names in the target table; None for the tree
    stored_types: dict[int, ClientType]  # the types of the columns that exist in the target table
    suspects: dict[int, str]  # the value columns that may be tags, each with the option that makes it one
    shared: ColumnNames
    part_file: PartFile | None = None

    @classmethod
    def of(cls, table: InputTable, options: Options, existing: ColumnsByName | None, shared: ColumnNames) -> _Planner:
        layout, names = table.layout, table.layout.names
        if not layout.sample:
            raise NoRecords("No records!")
        renamed = {resolve_column(header, names, "--rename"): name for header, name in options.rename.items()}
        types = {
            resolve_column(header, names, "--type"): data_type
            for header, data_type in options.types.items()
            if header != "*"
        }
        if existing is None:
            time_columns, time_question = find_time_columns(layout, classify_columns(layout), options)
        else:
            time_columns, time_question = find_table_time_columns(layout, renamed, existing, options)
        if table.clock_column is not None:
            shapes = classify_columns(layout)
            dates = [index for index in time_columns if shapes[index] is not CellShape.TIME_OF_DAY]
            time_columns = (*dates, table.clock_column)
        elif time_question and not _has_stated_signals(layout):
            raise DataFileError(time_question)
        time = TimeColumns(time_columns, (HIDDEN_TIME,))
        if not options.is_undated:
            time = time_columns_of(table, time_columns, options)
            check_times(layout, time, {index for index, name in renamed.items() if not name}, options)
        unassigned = [
            column_index
            for column_index in range(layout.width)
            if column_index not in time_columns and renamed.get(column_index) != ""
        ]
        columns, stored = None, {}
        if existing is None:
            tags = tag_columns(table, unassigned, options)
        else:
            columns = column_names(layout, renamed, time_columns, existing, shared, options)
            tags = table_tag_columns(
                table,
                {column_index: columns[column_index] for column_index in unassigned},
                existing,
                options,
                shared,
                types,
            )
            if tags.quantity is None:
                stored = {
                    column_index: existing[name].type
                    for column_index, name in columns.items()
                    if name in existing and not is_split_column(name, existing)
                }
        values = [column_index for column_index in unassigned if column_index not in tags.indexes]
        zone = None
        if not is_export_header(names) and needs_zone(layout, time):
            zone = find_zone_column(layout, sorted(set(values) - {*renamed, *types, *stored}))
        time = replace(time, zone=zone, zone_header="" if zone is None else names[zone])
        values = [column_index for column_index in values if column_index != zone]
        if existing is None:
            suspects = suspected_tags(table, values, tags, options)
        else:
            suspects = (
                {} if existing else dict.fromkeys(possible_tags(table, values, tags, options), options.tag_option)
            )
        return cls(table, options, time, tags, tuple(values), renamed, types, columns, stored, suspects, shared)

    @property
    def layout(self) -> FileLayout:
        return self.table.layout

    @cached_property
    def is_export(self) -> bool:
        return is_export_header(self.layout.names)

    @cached_property
    def _shapes(self) -> list[CellShape]:
        return classify_columns(self.layout)

    @cached_property
    def _signals(self) -> list[Signal]:
        if self.is_export or self.options.is_undated or declared_categories(self.layout.names):
            return []
        return find_signals(self.layout, self._shapes, self.tags.indexes)

    @cached_property
    def _other_times(self) -> dict[int, int]:
        """The columns that may be the time of only some values; see `compared_time_columns`."""
        compared = compared_time_columns(self._signals, self.time.indexes)
        declared = [signal.time for signal in self._signals if signal.time[-1] in {*self.types, *self.stored_types}]
        return {index: other for index, other in compared.items() if not any(index in time for time in declared)}

    @property
    def formulas(self) -> bool:
        return self.table.has_escapes

    def tag_of_first_part(self, source: InputSource) -> FoundTag | None:
        """Return the missing tag of a new table if the first part leaves no other choice, which saves two passes."""
        key_columns = (*self.time.indexes, *self.tags.indexes)
        rows = [row for row in self.layout.sample if len(row) > max(key_columns)]
        keys = {tuple(row[index] for index in key_columns) for row in rows}
        if len(keys) == len(rows) or not may_search_tag(self.table, self.options):
            return None
        first_part = replace(self.table, parts=lambda progress: islice(self.table.parts(progress), 1))
        try:
            plans = reconcile_table_plans([replace(self, table=first_part).plan(source, lambda _: None)], {})
            search = search_tag(plans, self.options, ImportReporter(print))
        except DataFileError:  # later rows may resolve it; if not, planning the whole file raises it
            return None
        return search.tag if search is not None and len(search.separating) == 1 else None

    def time_tag_texts(self, plan: ImportPlan, stored_tags: StoredTags) -> dict[int, dict[str, str]]:
        """Return, by column, the texts that replace the times in a table's tags; see `time_tags`."""
        texts = {}
        for position, index in enumerate(self.tags.devices):
            header = parse_header(self.layout.names[index])
            if self.columns is None or index in self.types or header.declared in _STRING_TYPES:
                continue
            tags = [tag for tag in dict.fromkeys(key[position] for key in plan.keys) if tag]
            examples = tags[:NON_NUMERIC_EXAMPLES_MAX]
            reader = reader_of_times(
                self.layout, plan.time_reader, index, examples, has_local_rows=bool(plan.zone_name)
            )
            if reader is None or not have_clocks(examples):
                continue
            if (stored := stored_tags(self.columns[index])) is None:
                raise DataFileError(
                    f"column {header.text} has times, and without the SELECT privilege it is unknown how the table's "
                    f"tags write them: use --type {assignment(header.text, 'STRING')} to store them as they are written"
                )
            texts[index] = tag_texts(self.table, reader, tags, stored)
        return {index: each for index, each in texts.items() if each}

    def number_tag_texts(self, plan: ImportPlan, stored_tags: StoredTags) -> dict[int, dict[str, str]]:
        """Return, by column, the texts that replace the numbers in the key of a reference table; see `number_tags`."""
        if self.columns is None or not self.options.reference:
            return {}
        has_commas = any(target.cell_format.decimal == "," for target in plan.targets)
        decimal = self._decimal or ("," if has_commas else None)
        texts = {}
        for position, index in enumerate(self.tags.devices):
            header = parse_header(self.layout.names[index])
            if index not in self.types and header.declared not in _STRING_TYPES:
                tags = dict.fromkeys(key[position] for key in plan.keys if key[position])
                texts[index] = number_texts(header.text, tags, decimal, partial(stored_tags, self.columns[index]))
        return {index: each for index, each in texts.items() if each}

    def plan(self, source: InputSource, progress: ProgressCallback) -> ImportPlan:
        survey, time_reader = self._final_survey(progress)
        if (tag_question := self._tag_question(survey)) and self.columns is None:
            raise DataFileError(tag_question)
        strings = [index for index in self.values if self._declared_type(index) in _STRING_TYPES]
        self._format_choices(survey).check_decimals(strings)
        prefix = device_prefix(source, self.options)
        targets = self._targets(survey, time_reader, "" if self.tags.indexes else prefix)
        self._check_readings(survey, targets)
        keys = self._summarize_keys(survey, targets)
        is_exported_table = self.columns is not None and bool(declared_categories(self.layout.names))
        if not ((is_exported_table or self.options.reference) and self.tags.devices) and not any(
            any(data_type is not None for data_type in summary.data_types or [target.data_type for target in targets])
            for summary in keys.values()
        ):
            raise DataFileError("no column other than the time contains a value")
        zone_name = (
            f"the zone in column {self.time.zone_header}" if self.time.zone is not None else self._zone.description
        )
        plan = ImportPlan(
            source,
            self.table,
            time_reader,
            survey.positions,
            zone_name if time_reader.is_local or survey.time_evidence.without_zone else "",
            self.tags,
            keys,
            prefix,
            tuple(targets),
            tuple(
                column_index
                for column_index, name in self.renamed.items()
                if not name and column_index not in self.time.indexes
            ),
            {column_index: repeat.reason for column_index, repeat in survey.redundant.items()},
            survey.rows,
            survey.spans.are_unique,
            self.is_export and self.table.is_standard,
            self.formulas,
            schema_types=tuple(series_type([data_type], WHOLE_COLUMN_RULES) for data_type in self.table.schema_classes),
            parsed=survey.parsed,
            doubtful_na=self._doubtful_na(survey),
        )
        if self.columns is None:
            return reconcile_tree_plans([plan])[0]
        database, table = str(self.options.database).lower(), str(self.options.table).lower()
        tags = tuple(self.columns[column_index] for column_index in self.tags.devices)
        from_name = {self.shared.present_name(name): tag for name, tag in name_tags(source, self.options).items()}
        target_table = TargetTable(database, table, tags, from_name, {})
        return replace(plan, target_table=target_table, tag_question=tag_question)

    # --- surveys ------------------------------------------------------------------------------------------------------

    @property
    def _decimal(self) -> str | None:
        return self.table.decimal or self.options.decimal

    @property
    def _zone(self) -> ZoneChoice:
        return default_zone(self.layout, self.time.indexes, self.options, is_needed=False)

    def _final_survey(self, progress: ProgressCallback) -> tuple[FileSurvey, TimeReader]:
        """Survey the file with the cell formats that its first part suggests, and again if the rest changes them."""
        nan_is_value = self.is_export or self.table.nan_is_value or bool(declared_categories(self.layout.names))
        cell_format = CellFormat(self._decimal or ".", "", self.options.nulls, nan_is_value, formulas=self.formulas)
        survey = self._new_survey(dict.fromkeys(self.values, cell_format), None).run(progress, sample=True)
        time_reader = None
        with suppress(DataFileError):  # later rows may resolve it; if not, it is raised below
            time_reader = self._time_reader(survey)
        for _ in range(_PASSES_MAX):
            survey = self._new_survey(self._format_choices(survey).formats, time_reader).run(progress)
            time_reader = self._time_reader(survey)
            if time_reader == survey.time_reader and self._format_choices(survey).formats == survey.cell_formats:
                return survey, time_reader
        survey.parsed = None  # with other settings than the final ones
        return survey, time_reader or self._time_reader(survey)

    def _format_choices(self, survey: FileSurvey) -> FormatChoices:
        suffixes = {
            resolve_column(text, self.layout.names, "--suffix"): kind for text, kind in self.options.suffixes.items()
        }
        return FormatChoices(survey, self._decimal, self.renamed, suffixes)

    def _check_readings(self, survey: FileSurvey, targets: Sequence[ColumnTarget]) -> None:
        """Raise `DataFileError` for a doubt about the file's signs or times, which an option must settle."""
        numeric = [target.column_index for target in targets if target.data_type not in _STRING_TYPES]
        self._format_choices(survey).check_signs(numeric, self.types)
        if differing := self._other_times.keys() - survey.equal_times.keys() - survey.redundant.keys():
            stored = {target.column_index for target in targets}
            check_signal_times(self.layout, self._shapes, self._signals, self.time.indexes, stored, differing)
        if survey.skipped_time and not self.options.shift_skipped_times:
            raise DataFileError(survey.skipped_time)
        if midnight := survey.late_midnights.example:
            raise DataFileError(
                f"{midnight} is the start of its day, but the order of the rows puts it at the end: use --midnight end "
                "to store each 00:00 at the next midnight, or --midnight start"
            )
        if self.options.repeated_hour is None and (lone := survey.repeated_hours.lone_hours()):
            raise DataFileError(next(iter(lone.values())))

    def _new_survey(self, cell_formats: dict[int, CellFormat], time_reader: TimeReader | None) -> FileSurvey:
        names, tags = self.layout.names, self.tags
        untouched = sorted(set(self.values) - {*self.renamed, *self.types, *self.stored_types})
        is_narrow = (
            bool(tags.indexes) and not self.is_export and not (self.options.is_undated and tags.quantity is None)
        )
        per_key = [
            column_index
            for column_index in self.values
            if is_narrow
            and self._declared_type(column_index) is None
            and (tags.quantity is not None or len(self.values) == 1 or is_value_name(names[column_index], state=True))
        ]
        order = DateOrder.DAY if time_reader is None else time_reader.rule.order
        repeats = {} if self.is_export else redundancy_candidates(self.layout, self._shapes, untouched, order)
        suspects = [column_index for column_index in self.suspects if column_index in untouched]
        tag_types = {column_index: TagTypes() for column_index in per_key}
        first_cells: dict[int, dict[tuple[str, ...], str]] = {column_index: {} for column_index in suspects}
        other_dates = {
            index: DateComparison()
            for index, shape in enumerate(self._shapes)
            if shape >= CellShape.DATE and index not in self.time.indexes
        }
        parsed = None if self.part_file is None or time_reader is None else ParsedParts(self.part_file)
        return FileSurvey(
            self.table,
            self.time,
            time_reader,
            tags,
            cell_formats,
            self.formulas,
            tag_types,
            repeats,
            first_cells,
            other_dates,
            self._other_times,
            parsed,
        )

    def _time_reader(self, survey: FileSurvey) -> TimeReader:
        evidence = survey.time_evidence
        has_local_times = (
            bool(evidence.without_zone or 2 * evidence.compact > evidence.cells) or self.options.time_format == "excel"
        )
        zone = default_zone(
            self.layout, self.time.indexes, self.options, is_needed=has_local_times and self.time.zone is None
        ).zone
        rule = choose_time_rule(self.layout, self.time, evidence, zone, self.options)
        if (choice := infer_order(survey, self.options)) is not None:
            rule = replace(rule, order=choice.order)
        is_local = rule.compact or rule.number_unit == "excel" or evidence.without_zone >= max(1, evidence.cells)
        if rule.pattern and evidence.numbers:
            is_local = "%s" not in rule.pattern
        is_same_rule = survey.time_reader is not None and survey.time_reader.rule == rule
        counted_days = survey.hour_evidence.counted_days(self._zone.description) if is_same_rule else {}
        lone_hours = frozenset(
            survey.repeated_hours.lone_hours() if is_same_rule and self.options.repeated_hour else ()
        )
        is_mixed = not is_local and bool(evidence.without_zone)
        return TimeReader(self.time, rule, is_local, self.options, counted_days, choice, lone_hours, is_mixed)

    def _tag_question(self, survey: FileSurvey) -> str:
        """Return the error message for the first column that may be a tag and varies within a device, or ""."""
        if not survey.varying:
            return ""
        column_index, (first, second) = min(survey.varying.items())
        name, option = self.layout.names[column_index], self.suspects[column_index]
        devices = [] if option == "--measurement-column" else [self.layout.names[index] for index in self.tags.devices]
        advice = " ".join(f"{option} {shlex.quote(column)}" for column in [*devices, name])
        if self.columns is not None:
            others = " ".join(f"--tag {shlex.quote(column)}" for column in devices) or "--wide"
            return (
                f"column {name} may identify devices, such as '{first}' and '{second}': use {advice} to keep "
                f"them apart, or {others} to store {name} as a field"
            )
        return (
            f"column {name} has tags such as '{first}' and '{second}', whose values would be mixed in one series: "
            f"use {advice} for one series per tag, or --wide to store {name} as a separate series"
        )

    # --- series -------------------------------------------------------------------------------------------------------

    def _declared_type(self, column_index: int) -> ClientType | None:
        return self.stored_types.get(column_index, self._requested_type(column_index))

    def _requested_type(self, column_index: int) -> ClientType | None:
        sources = (
            self.types.get(column_index),
            parse_header(self.layout.names[column_index]).declared,
            self.options.types.get("*"),
        )
        return next((data_type for data_type in sources if data_type is not None), None)

    def _quotes_mark_strings(self, survey: FileSurvey) -> bool:
        """Return whether quotes mark strings. They do not in a file that quotes every field."""
        return (
            self.table.is_typed
            or bool(self.table.tags)
            or not survey.time_in_quotes
            or (self.is_export and self.layout.header_line.startswith("Time"))
            or any(not evidence.in_quotes and evidence.cells for evidence in survey.columns.values())
        )

    def _unquoted_nulls(self, survey: FileSurvey, column_index: int) -> tuple[str, ...]:
        """Return the cells that mean null among a column's strings. Where all strings have quotes, NA is not one."""
        evidence = survey.columns[column_index]
        if evidence.needless_quotes and evidence.in_quotes >= evidence.cells:
            return NO_VALUE
        return (*NULL_MARKS, "null") if self.is_export else NULL_MARKS

    def _doubtful_na(self, survey: FileSurvey) -> frozenset[int]:
        """Return the columns that have only NA, unless the file shows that NA is its mark for no value.

        It does if NA occurs among numbers, or lacks the quotes of the file's strings.
        """
        columns = survey.columns.values()
        if any(item.has_na and item.numbers for item in columns):
            return frozenset()
        has_quotes = survey.time_in_quotes or any(item.needless_quotes for item in columns)
        return frozenset(
            index
            for index, item in survey.columns.items()
            if item.has_na and not item.cells and (item.in_quotes or not has_quotes)
        )

    def _infer_type(self, survey: FileSurvey, column_index: int, quotes_mark_strings: bool) -> ClientType | None:
        evidence, name = survey.columns[column_index], self.layout.names[column_index]
        if self.is_export and evidence.cells and evidence.forms:
            return _type_of({evidence.forms[0]})
        in_quotes = bool(evidence.in_quotes)
        if not self.is_export:
            in_quotes = bool(evidence.needless_quotes) and evidence.in_quotes >= evidence.cells
        data_type = _type_of({ValueClass.TEXT} if in_quotes and quotes_mark_strings else evidence.classes(name))
        if (
            data_type is ClientType.TEXT
            and not in_quotes
            and evidence.is_mostly_numbers
            and column_index not in survey.tag_types
        ):
            raise _stray_words_error(
                name, "", evidence.non_numeric, evidence.cells, list(evidence.non_numeric_examples)
            )
        return data_type

    def _has_times(self, survey: FileSurvey, time_reader: TimeReader, column_index: int) -> bool:
        """Return whether a column of text holds times. It does not if it is marked as strings, unlike the time."""
        evidence = survey.columns[column_index]
        is_generic = is_value_name(self.layout.names[column_index], state=True) or (
            self.tags.quantity is not None and len(self.values) == 1
        )
        is_quoted = bool(evidence.needless_quotes) and evidence.in_quotes >= evidence.cells
        is_marked = self.is_export or (is_quoted and not survey.time_in_quotes)
        if is_generic or is_marked or 2 * evidence.numbers > evidence.cells:
            return False
        has_local_rows = time_reader.is_local or bool(survey.time_evidence.without_zone)
        examples = evidence.non_numeric_examples
        return (
            reader_of_times(self.layout, time_reader, column_index, examples, has_local_rows=has_local_rows) is not None
        )

    def _targets(self, survey: FileSurvey, time_reader: TimeReader, device: str) -> list[ColumnTarget]:
        targets = []
        quotes_mark_strings = self._quotes_mark_strings(survey)
        for column_index in self.values:
            header, data_type = self.layout.names[column_index], self._declared_type(column_index)
            if column_index in survey.redundant:
                continue
            is_time = False
            if data_type is None:
                data_type = self._infer_type(survey, column_index, quotes_mark_strings)
                is_time = data_type is ClientType.TEXT and self._has_times(survey, time_reader, column_index)
                data_type = _type_of({ValueClass.TIMESTAMP}) if is_time else data_type
            if data_type is None and not header:  # after a trailing separator
                continue
            text = self.renamed.get(column_index) or parse_header(header).text or f"column_{column_index + 1}"
            parent, measurement, exact = device, simple_node(text), exact_node(text)
            if self.columns is not None:
                parent, measurement, exact = "", self.columns[column_index], self.columns[column_index]
            elif device and is_series_path(text):
                parent, measurement = split_device(try_parse_path(text) or "")
                exact = measurement
            elif self.is_export and text.isidentifier():
                measurement = exact
            cell_format = replace(
                survey.cell_formats[column_index],
                quotes_mark_strings=quotes_mark_strings,
                unquoted_nulls=self._unquoted_nulls(survey, column_index),
            )
            is_declared = self._declared_type(column_index) is not None or self.tags.type is not None
            may_widen = not (is_declared or self.table.schema_classes or survey.columns[column_index].is_huge)
            targets.append(
                ColumnTarget(
                    column_index, header, parent, measurement, exact, data_type, cell_format, may_widen, is_time
                )
            )
        if self.columns is not None:
            return targets
        return _with_shared_names(targets) if self.is_export and not device else _with_distinct_names(targets)

    def _summarize_keys(self, survey: FileSurvey, targets: Sequence[ColumnTarget]) -> dict[tuple[str, ...], KeySummary]:
        summaries = {}
        quotes_mean_text = {
            column_index: self._quotes_mark_strings(survey) and bool(survey.columns[column_index].needless_quotes)
            for column_index in survey.tag_types
        }
        rounded: dict[int, dict[int, str]] = {}
        checked = {
            t.column_index: index
            for index, t in enumerate(targets)
            if self._requested_type(t.column_index) not in FLOATING_TYPES
        }
        for (number, column_index), cell in survey.rounded.items():
            if column_index in checked:
                rounded.setdefault(number, {})[checked[column_index]] = cell
        for key, number in survey.keys.items():
            data_types = [target.data_type for target in targets] if survey.tag_types else []
            for index, target in enumerate(targets):
                if (types := survey.tag_types.get(target.column_index)) is None or target.is_inferred_time:
                    continue
                if self.tags.type is not None and is_value_name(target.header) and key[-1] in ClientType.__members__:
                    data_types[index] = ClientType[key[-1]]
                    if data_types[index] in FLOATING_TYPES:
                        rounded.get(number, {}).pop(index, None)
                    continue
                data_types[index] = _type_of(
                    types.classes(number, quotes_mean_text=quotes_mean_text[target.column_index])
                )
                stray = None if quotes_mean_text[target.column_index] else types.stray_words(number)
                if stray is not None:
                    raise _stray_words_error(target.header, f" for {', '.join(key)}", stray[0], stray[1], [stray[2]])
            low, high = int(survey.spans.low[number]), int(survey.spans.high[number])
            summaries[key] = KeySummary(low, high, tuple(data_types) or None, rounded.get(number, {}))
        return summaries


def _has_stated_signals(layout: FileLayout) -> bool:
    shapes = classify_columns(layout)
    return are_stated_signals(layout, shapes, find_signals(layout, shapes, ()))


def _type_of(classes: set[ValueClass]) -> ClientType | None:
    return series_type(classes, WHOLE_COLUMN_RULES) if classes else None


def _stray_words_error(column: str, where: str, count: int, cells: int, words: Sequence[str]) -> DataFileError:
    examples = [f"'{word}'" for word in words[:3]]
    return DataFileError(
        f"column {column}{where}: {count} of {cells} values are not numbers ({', '.join(examples)}): "
        f"use --null {shlex.quote(words[0])} to treat them as empty, "
        f"or --type {assignment(column, 'TEXT')} to store all as strings"
    )


def device_prefix(source: InputSource, options: Options) -> str:
    """Return the path below which a file is stored in the tree. Each file or sheet tag adds one level."""
    levels = [exact_node(tag) for tag in name_tags(source, options).values()]
    if options.device is None:
        if options.file_tags:
            return join_path([ROOT, *levels])
        sheet = levels or [simple_node(source.sheet)] * bool(source.sheet)
        return join_path([ROOT, simple_node(stem_of(source)), *sheet])
    path = try_parse_path(options.device)
    if path is None and options.device != ROOT:
        raise DataFileError(f"--device {options.device}: expected a path such as root.plant.boiler")
    return join_path([path or ROOT, *levels])


def _with_distinct_names(targets: Sequence[ColumnTarget]) -> list[ColumnTarget]:
    paths = [f"{target.device}.{target.measurement}" for target in targets]
    exact_paths = make_unique(f"{target.device}.{target.exact_name}" for target in targets)
    return [
        replace(target, measurement=path[len(target.device) + 1 :], exact_name=exact[len(target.device) + 1 :])
        for target, path, exact in zip(targets, make_unique(paths), exact_paths, strict=True)
    ]


def _with_shared_names(targets: Sequence[ColumnTarget]) -> list[ColumnTarget]:
    """Make measurement names unique, except that typed headers such as `s(INT32)` and `s(TEXT)` share one.

    In an export by device, such columns are the same measurement of different devices.
    """
    names = [parse_header(target.header) for target in targets]
    repeated = len(set(names)) < len(names)
    keys = [name.text if name.declared is not None and not repeated else index for index, name in enumerate(names)]
    examples = dict(zip(keys, targets, strict=True))
    shared = dict(zip(examples, _with_distinct_names(list(examples.values())), strict=True))
    return [
        replace(target, measurement=shared[key].measurement, exact_name=shared[key].exact_name)
        for key, target in zip(keys, targets, strict=True)
    ]
