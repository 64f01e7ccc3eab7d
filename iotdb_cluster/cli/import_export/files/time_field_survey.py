"""The pass over a file that checks its TIMESTAMP columns, which only files with such columns need."""

from __future__ import annotations

import shlex
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.column_roles import column_reference
from iotdb_cluster.cli.import_export.files.input_table import ProgressCallback
from iotdb_cluster.cli.import_export.files.options import DataFileError, assignment
from iotdb_cluster.cli.import_export.files.plan import ColumnTarget, ImportPlan, SeriesLookup
from iotdb_cluster.cli.import_export.files.records import PartCells, plain_strings
from iotdb_cluster.cli.import_export.files.tags import group_rows
from iotdb_cluster.cli.import_export.files.time_fields import TimeField, field_reader, fitted_rule
from iotdb_cluster.cli.import_export.files.time_reader import RowTimes
from iotdb_cluster.cli.import_export.files.times import TimeEvidence, add_time_evidence
from iotdb_cluster.cli.import_export.files.values import to_mask
from iotdb_cluster.cli.import_export.files.zones import default_zone
from iotdb_cluster.common.columns import BoolArray
from iotdb_cluster.common.value_types import ClientType

_PASSES_MAX = 3  # with the pattern of the time column, without it, and with the column's own order or unit


@dataclass(slots=True)
class _FieldSurvey:
    """What one pass has found in a column. `sides` and `misfits` are keyed by the value of `TimeField.precedes`."""

    target: ColumnTarget
    time_field: TimeField
    evidence: TimeEvidence = field(default_factory=TimeEvidence)
    has_times: bool = False
    stray: str = ""  # a cell that is not a time
    skipped_time: str = ""
    sides: set[bool] = field(default_factory=set)  # of the row's time, on which the unambiguous times lie
    repeated: str = ""  # a time in a repeated hour
    misfits: dict[bool, str] = field(default_factory=dict)  # such a time with no occurrence on that side

    def add(self, cells: PartCells, rows: RowTimes) -> None:
        field_times = self.time_field.parse(cells, self.target.cell_format)
        strings, times, valid, _ = parsed = field_times.parsed

        def first(mask: BoolArray) -> str:
            return str(plain_strings(strings.filter(mask)[:1])[0].as_py()) if mask.any() else ""

        add_time_evidence(pc.drop_null(strings), self.evidence)
        self.has_times |= bool(valid.any())
        if self.target.is_inferred_time and self.evidence.numbers:  # such as 0 for an event that has not ended
            valid = valid & ~to_mask(pc.match_substring_regex(strings, r"^-?[\d.]+$"))
        self.stray = self.stray or first(field_times.is_filled & ~valid & rows.valid)
        self.skipped_time = self.skipped_time or self.time_field.reader.skipped_time(parsed)

        is_repeated, shifts = valid & rows.valid & (field_times.shifts > 0), field_times.shifts
        is_clear = valid & rows.valid & ~is_repeated & (times != rows.times)
        self.sides.update(np.unique((times < rows.times)[is_clear]).tolist())
        self.repeated = self.repeated or first(is_repeated)
        for precedes, is_misfit in ((True, times > rows.times), (False, times + shifts < rows.times)):
            self.misfits[precedes] = self.misfits.get(precedes) or first(is_repeated & is_misfit)


def time_targets(plan: ImportPlan, series_lookup: SeriesLookup) -> list[ColumnTarget]:
    """Return the columns of a file that are stored only as TIMESTAMP."""
    keys = plan.keys if plan.target_table is None else {plan.layout_key(key): key for key in plan.keys}.values()
    types = defaultdict[int, set[ClientType]](set)
    for destination in (item for key in keys for item in plan.destinations(key, series_lookup) or ()):
        types[destination.target].add(destination.data_type)
    return [plan.targets[index] for index, kinds in types.items() if kinds == {ClientType.TIMESTAMP}]


def with_time_fields(plan: ImportPlan, targets: list[ColumnTarget], progress: ProgressCallback) -> ImportPlan:
    """Return the plan with a reader for each of its `time_targets`. Raise `DataFileError` if one is in doubt."""
    fields = {target: TimeField(field_reader(plan.layout, plan.time_reader, target.column_index)) for target in targets}
    surveys: dict[int, _FieldSurvey] = {}
    for _ in range(_PASSES_MAX):
        current = [_FieldSurvey(target, time_field) for target, time_field in fields.items()]
        for cells, rows in _parts(plan, targets, progress):
            for survey in current:
                survey.add(cells, rows)
        surveys |= {survey.target.column_index: survey for survey in current}
        fitted = {survey.target: _fitted_field(plan, survey) for survey in current}
        if not (fields := {target: new for target, new in fitted.items() if new != fields[target]}):
            break
    return replace(plan, time_fields={index: _checked_field(plan, survey) for index, survey in surveys.items()})


def _parts(
    plan: ImportPlan, targets: list[ColumnTarget], progress: ProgressCallback
) -> Iterator[tuple[PartCells, RowTimes]]:
    for part in plan.parts(progress):
        cells = None if plan.parsed is None else plan.parsed.cells(part.line)
        if cells is None or any(cells.columns[target.column_index].type != pa.string() for target in targets):
            cells = part.cells(plan.layout.width)
        groups = group_rows(cells, plan.tags.indexes, formulas=plan.formulas)
        yield cells, plan.time_reader.read(cells, groups, plan.positions.get(part.line, {}))


def _fitted_field(plan: ImportPlan, survey: _FieldSurvey) -> TimeField:
    reader = survey.time_field.reader
    if reader.rule.pattern:
        return TimeField(reader if survey.has_times else replace(reader, rule=replace(reader.rule, pattern="")))
    return TimeField(replace(reader, rule=fitted_rule(plan.layout, reader, survey.evidence)))


def _checked_field(plan: ImportPlan, survey: _FieldSurvey) -> TimeField:
    reader, column = survey.time_field.reader, column_reference(plan.layout, survey.target.column_index)
    as_text = f"--type {assignment(column, 'TEXT')} to store the column as it is written"
    if survey.stray and survey.target.is_inferred_time:
        raise DataFileError(
            f"column {column} has times, but also '{survey.stray}': use --null {shlex.quote(survey.stray)} to treat "
            f"that as empty, or {as_text}"
        )
    if survey.evidence.without_zone and not plan.zone_name:  # the time of the rows did not need a zone
        default_zone(plan.layout, reader.columns.indexes, reader.options, is_needed=True)
    if survey.skipped_time and not reader.options.shift_skipped_times:
        raise DataFileError(f"column {column}: {survey.skipped_time}")
    precedes = survey.sides == {True}
    if unclear := survey.repeated if len(survey.sides) > 1 else survey.misfits.get(precedes):
        if not survey.target.is_inferred_time:
            as_text = f"--rename {assignment(column, '')} to exclude the column"
        raise DataFileError(
            f"column {column}: {unclear} occurs twice when the clocks go back, and the time of its row does not tell "
            f"which is meant: write its offset, such as +01:00, into the file, or use {as_text}"
        )
    return TimeField(reader, precedes)
