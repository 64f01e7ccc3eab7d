"""Gives the rows for an undated reference table its hidden time, so that they are planned and compared like others."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa

from iotdb_cluster.cli.import_export.files.column_roles import time_option
from iotdb_cluster.cli.import_export.files.headers import declared_categories
from iotdb_cluster.cli.import_export.files.input_table import InputPart, InputTable, ProgressCallback
from iotdb_cluster.cli.import_export.files.layout import FileLayout
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options
from iotdb_cluster.cli.import_export.files.records import PartCells
from iotdb_cluster.cli.import_export.files.values import blank_rows
from iotdb_cluster.tables.catalog import HIDDEN_TIME, Category, TableColumn

_ZERO = "1970-01-01T00:00:00Z"


@dataclass(frozen=True)
class _UndatedPart:
    """A part with a last column of times. An empty row has none, so it stays empty."""

    part: InputPart

    @property
    def line(self) -> int:
        return self.part.line

    def cells(self, width: int) -> PartCells:
        cells = self.part.cells(width - 1)
        is_blank = blank_rows(cells.columns)
        times = pa.array(np.zeros(len(is_blank), np.int64), pa.timestamp("ms", "UTC"), mask=is_blank)
        return replace(cells, columns=[*cells.columns, times])

    def record(self, row: int) -> tuple[int, str]:
        return self.part.record(row)

    def head(self) -> _UndatedPart:
        return _UndatedPart(self.part.head())


def check_key(layout: FileLayout, options: Options) -> None:
    """Raise `DataFileError` unless an option or the header gives the key of a new table. It is never guessed."""
    categories = declared_categories(layout.names)
    if times := [index for index, category in categories.items() if category is Category.TIME]:
        raise DataFileError(f"the header declares a time: for a dated table, add {time_option(layout, times)}")
    has_key = options.device_columns or options.file_tags or options.sheet_tags or categories
    if not has_key and len(layout.sample) > 1:
        raise DataFileError(
            f"a reference table has one row for each key: use --tag NAME for each column of the key, among "
            f"{', '.join(filter(None, layout.names))}. If the rows apply from a date, also use --time NAME"
        )


def check_stored_key(columns: Mapping[str, TableColumn], given_tags: Collection[str], layout: FileLayout) -> None:
    """Raise `DataFileError` if a file has no column of the key of an existing reference table."""
    key = [name for name, column in columns.items() if column.category is Category.TAG]
    if key and not any(name.lower() in key for name in given_tags):
        names = ", ".join(name for name in layout.names if name and name != HIDDEN_TIME)
        raise DataFileError(
            f"the key of the table is {', '.join(key)}, but the columns are {names}: use --rename COLUMN={key[0]}"
        )


def with_hidden_time(table: InputTable) -> InputTable:
    layout = table.layout

    def parts(progress: ProgressCallback) -> Iterator[InputPart]:
        return map(_UndatedPart, table.parts(progress))

    sample = [[*(row + [""] * layout.width)[: layout.width], _ZERO] for row in layout.sample]
    layout = replace(layout, names=[*layout.names, HIDDEN_TIME], sample=sample)
    return replace(table, layout=layout, parts=parts, is_standard=False)
