"""Reads a file as the rows of one table of the table model."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from iotdb_cluster.cli.import_export.files.cells import typed_cells
from iotdb_cluster.cli.import_export.files.convert import Batch, blank_rows, cell_texts, refuse_times
from iotdb_cluster.cli.import_export.files.formats.base import InputFile
from iotdb_cluster.cli.import_export.files.formats.delimited import BackslashQuotes
from iotdb_cluster.cli.import_export.files.formats.registry import table_of
from iotdb_cluster.cli.import_export.files.names import named
from iotdb_cluster.cli.import_export.files.options import Options, Unclear
from iotdb_cluster.cli.import_export.files.plan import Plan, check_rounding, nothing_known
from iotdb_cluster.cli.import_export.files.planning import plan_of
from iotdb_cluster.cli.import_export.files.records import quoted
from iotdb_cluster.cli.import_export.files.sources import READ_ERRORS, Source
from iotdb_cluster.cli.import_export.files.tags import Key, group_rows
from iotdb_cluster.cli.import_export.files.values import flags
from iotdb_cluster.common.columns import ClientType, Column, DataType, Int64Array


class Rows(NamedTuple):
    """The valid rows of a part, with a column for each tag and then each value. `indexes` are their rows in `batch`."""

    batch: Batch
    indexes: Int64Array
    times: Int64Array
    columns: list[Column]


def _headers(source: Source, options: Options) -> list[str]:
    try:
        try:
            return table_of(InputFile(source, options)).layout.names
        except BackslashQuotes:
            return table_of(InputFile(source, options, backslashes=True)).layout.names
    except (*READ_ERRORS, UnicodeDecodeError) as error:
        raise Unclear(f"the file cannot be read: {error}") from None


class TableFile:
    """`tags` and `values` are the names of the file's columns in the table, the latter with their types."""

    def __init__(
        self, source: Source, options: Options, time: str, tags: Sequence[str], types: Mapping[str, ClientType]
    ) -> None:
        """`time`, `tags` and `types` describe the table if it exists. `options.device_columns` are further tags."""
        headers = _headers(source, options)
        names = {header: options.rename.get(header, named(header).text).lower() for header in headers}
        tag_headers = [*options.device_columns, *(header for header in headers if names[header] in tags)]
        own_types = {header: types[name] for header, name in names.items() if name in types}
        self.plan: Plan = plan_of(
            source,
            replace(
                options,
                wide=True,
                device_columns=tuple(dict.fromkeys(tag_headers)),
                types={**options.types, **own_types},
                time=options.time or tuple(header for header in headers if time and names[header] == time),
            ),
        )
        check_rounding([self.plan], nothing_known)
        self._targets = [(target, target.kind) for target in self.plan.targets if target.kind is not None]
        self.tags = [names[headers[place]] for place in self.plan.tags.places]
        self.values = [(names[target.header], kind) for target, kind in self._targets]
        used = [*self.tags, *(name for name, _ in self.values)]
        if "" in used or len(set(used)) < len(used):
            raise Unclear("column names must be unique, ignoring case: use --rename")

    def repeated_rows(self) -> int:
        """Count the rows that have the tags and the time of an earlier row."""
        if self.plan.has_unique_times:
            return 0
        numbers: dict[Key, int] = {}
        identities = []
        for part in self.plan.parts():
            cells = part.cells(self.plan.layout.width)
            groups = group_rows(cells, self.plan.tags.places, formulas=self.plan.formulas)
            times, has_time, _ = self.plan.clock.read(cells, groups, self.plan.positions.get(part.line, {}))
            devices = np.array([numbers.setdefault(key, len(numbers)) for key in groups.keys], np.int64)[groups.codes]
            identities.append(np.array([devices[has_time], times[has_time]]))
        rows = np.hstack(identities)
        return int(np.count_nonzero(~np.diff(rows[:, np.lexsort(rows)]).any(axis=0)))

    def rows(self) -> Iterator[Rows]:
        """Convert the file. A row with an invalid time or value is refused as a whole."""
        plan = self.plan
        for part in plan.parts():
            cells = part.cells(plan.layout.width)
            batch = Batch(part, cells, np.zeros(len(cells.columns[0]), np.bool_))
            groups = group_rows(cells, plan.tags.places, formulas=plan.formulas)
            times, has_time, _ = plan.clock.read(cells, groups, plan.positions.get(part.line, {}))
            present = np.ones(len(times), np.bool_) if has_time.all() else ~blank_rows(cells)
            refuse_times(plan, batch, times, has_time, present)
            for record, _, reason in cells.broken:
                batch.refuse_record(record, f": {reason}")
            columns = []
            for index, place in enumerate(plan.tags.places):
                column = Column.of(DataType.TEXT, [key[index] or None for key in groups.keys])[groups.codes]
                texts = cells.columns[place]
                in_quotes = quoted(texts) if pa.types.is_string(texts.type) else None
                if column.valid is not None and in_quotes is not None:
                    column.valid |= flags(in_quotes)  # "" is not null
                columns.append(column)
            columns += [self._value_column(batch, index) for index in range(len(self._targets))]
            kept = np.flatnonzero(present & ~batch.is_refused)
            yield Rows(batch, kept, times[kept], [column[kept] for column in columns])

    def _value_column(self, batch: Batch, index: int) -> Column:
        target, kind = self._targets[index]
        cells = batch.cells.columns[target.place]
        column, wrong = typed_cells(cells, kind, target.reading, self.plan.clock.rule)
        if wrong.any():
            text, title = cell_texts(cells), f", column '{target.header}'"
            batch.refuse_rows(np.flatnonzero(wrong), lambda row: f"{title}: {text(row)} is not a {kind.name}")
        return column
