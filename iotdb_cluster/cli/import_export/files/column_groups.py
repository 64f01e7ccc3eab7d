"""Turns a row with a group of columns for each device, as in `time,unit,kw,unit,kw`, into a row for each group."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.column_roles import resolve_column, sample_cells
from iotdb_cluster.cli.import_export.files.input_table import InputPart, InputTable, ProgressCallback
from iotdb_cluster.cli.import_export.files.layout import FileLayout, looks_like_date
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options
from iotdb_cluster.cli.import_export.files.records import PartCells
from iotdb_cluster.cli.import_export.files.values import to_mask


@dataclass(frozen=True)
class _GroupedPart:
    """A part with a row for each group. `sources` has each group's column of the file for each column, or None."""

    part: InputPart
    width: int
    sources: Sequence[Sequence[int | None]]

    @property
    def line(self) -> int:
        return self.part.line

    def cells(self, _width: int, /) -> PartCells:
        cells = self.part.cells(self.width)
        count, groups = len(cells.columns[0]), len(self.sources)
        # A device that is absent has only empty cells. The first group stays, so that every record is judged.
        is_kept = np.zeros((count, groups), np.bool_)
        is_kept[:, 0] = True
        for group, indexes in enumerate(self.sources[1:], 1):
            for index in (index for index in indexes if index is not None and index not in self.sources[0]):
                is_kept[:, group] |= to_mask(pc.is_valid(cells.columns[index]))
        rows, kept_groups = np.nonzero(is_kept)
        order = kept_groups * count + rows
        nulls = pa.nulls(count, pa.string())
        columns = [
            pa.concat_arrays([nulls if index is None else cells.columns[index] for index in indexes]).take(order)
            for indexes in zip(*self.sources, strict=True)
        ]
        records = [cells.record_of(row) for row in rows.tolist()]
        return PartCells(columns, cells.malformed, records)

    def record(self, row: int) -> tuple[int, str]:
        return self.part.record(row)

    def head(self) -> _GroupedPart:
        return replace(self, part=self.part.head())


def with_row_per_group(table: InputTable, options: Options, stored_columns: Collection[str]) -> InputTable:
    """Apply --group-column. Without it, raise `DataFileError` if the groups of a file name their devices."""
    layout, names = table.layout, table.layout.names
    if options.group_column is None:
        if not options.wide and not options.rename:
            _refuse_groups(layout, stored_columns)
        return table
    first = resolve_column(options.group_column, names, "--group-column")
    starts = [index for index, name in enumerate(names) if name == names[first]]
    groups = []
    for start, stop in pairwise([*starts, len(names)]):
        indexes = range(start, stop)
        groups.append({names[index]: index for index in indexes})
        if len(groups[-1]) < len(indexes):
            raise DataFileError(f"--group-column {names[first]}: the columns of a group need different names")
    if table.is_typed:
        raise DataFileError("--group-column applies to delimited text and workbooks")
    grouped = list(dict.fromkeys(name for group in groups for name in group))
    sources = [[*range(starts[0]), *map(group.get, grouped)] for group in groups]

    def parts(progress: ProgressCallback) -> Iterator[InputPart]:
        return (_GroupedPart(part, len(names), sources) for part in table.parts(progress))

    def rows(records: Sequence[Sequence[str]], chosen: Sequence[Sequence[int | None]]) -> list[list[str]]:
        return [
            [record[index] if index is not None and index < len(record) else "" for index in indexes]
            for record in records
            for indexes in chosen
        ]

    layout = replace(
        layout,
        names=[*names[: starts[0]], *grouped],
        sample=rows(layout.sample, sources),
        units=rows(layout.units, sources[:1]),
    )
    notes = *table.format_notes, f"with a row for each of {len(groups)} groups of columns"
    return replace(table, layout=layout, parts=parts, format_notes=notes, is_standard=False, schema_classes=())


def _refuse_groups(layout: FileLayout, stored_columns: Collection[str]) -> None:
    """Raise `DataFileError` if two names recur together, and the first has another constant label each time."""
    seen: dict[tuple[str, str], int] = {}
    for index, pair in enumerate(pairwise(layout.names)):
        if not all(pair) or (first := seen.setdefault(pair, index)) == index:
            continue
        labels = [set(sample_cells(layout, column)) for column in (first, index)]
        cells = labels[0] | labels[1]
        is_label = len(labels[0]) == len(labels[1]) == 1 and len(cells) == 2
        is_reading = any(looks_like_date(cell) or set(cell) & set(".,:") for cell in cells)
        if is_label and not is_reading and f"{pair[0].lower()}_2" not in stored_columns:
            raise DataFileError(
                f"the header repeats a group of columns from {pair[0]} on, which seems to name a device "
                f"({' and '.join(map(repr, sorted(cells)))}): use --group-column {shlex.quote(pair[0])} to make a "
                f"device of each group, or --wide to number the columns, as in {pair[1]}_2"
            )
        return
