"""Reads the stored rows that an import of rows and columns may replace, in a table or in the tree."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TypeVar

import numpy as np

from iotdb_cluster.cli.client.connection import PageColumn, ResultPage
from iotdb_cluster.cli.import_export.files.batch import tag_indexes, value_indexes
from iotdb_cluster.cli.import_export.files.hashes import value_hashes
from iotdb_cluster.cli.import_export.files.plan import ImportPlan, TargetTable, no_existing_series
from iotdb_cluster.cli.import_export.files.table_plan import ColumnsByName, time_name
from iotdb_cluster.cli.import_export.import_catalog import ImportCatalog
from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.postgres.quoting import quote_name, quote_string
from iotdb_cluster.schema import ROOT
from iotdb_cluster.sql.names import display_path
from iotdb_cluster.sql.request_names import parse_path
from iotdb_cluster.tables.catalog import Category

LISTED_TAGS_MAX = 1_000  # a query has no condition on a tag with more values
QUERIED_COLUMNS_MAX = 200
_Result = TypeVar("_Result")


def _time_range(plan: ImportPlan) -> tuple[int, int] | None:
    low = min(summary.min_time for summary in plan.keys.values())
    high = max(summary.max_time for summary in plan.keys.values())
    return (low, high) if low <= high else None


def _like(tablet: Tablet, times: Column, columns: Mapping[str, Column]) -> Tablet:
    """Return stored rows in the columns of `tablet`. Those that are missing, or have another type, are null."""
    cells = [
        columns[name] if name in columns and columns[name].type is new.type else Column.nulls(new.type, len(times))
        for name, new in zip(tablet.shape.measurements, tablet.columns, strict=True)
    ]
    return replace(tablet, times=np.asarray(times.values, np.int64), columns=cells)


class StoredTableRows:
    """The rows of a table. `columns` are those that it had before the import."""

    def __init__(self, catalog: ImportCatalog, quoted_name: str, columns: ColumnsByName) -> None:
        self._session = catalog.table_session
        self._quoted_name = quoted_name
        self._columns = columns
        self._time = quote_name(time_name(columns))
        self._tags = [name for name, column in columns.items() if column.category is Category.TAG]

    def overlap(self, plan: ImportPlan) -> int | None:
        """Return the time of a stored row that has the tags and columns of a file and lies in its time range."""
        if not self._columns or plan.target_table is None or (time_range := _time_range(plan)) is None:
            return None
        keys = {plan.layout_key(key): key for key in plan.keys}.values()
        written = {item.measurement for key in keys for item in plan.destinations(key, no_existing_series) or ()}
        fields = [name for name in self._columns if name in written]
        tags = _tags_of_file(plan, plan.target_table)
        if not fields or any("" not in values for name, values in tags.items() if name not in self._columns):
            return None
        conditions = self._conditions(tags, *time_range)
        if len(fields) <= QUERIED_COLUMNS_MAX:
            conditions += f" AND ({' OR '.join(f'{quote_name(name)} IS NOT NULL' for name in fields)})"
        rows = self._session.query(f"SELECT {self._time} FROM {self._quoted_name} WHERE {conditions} LIMIT 1")
        return int(rows[0][0]) if rows else None

    def read(self, tablet: Tablet, consume: Callable[[Iterator[Tablet]], _Result]) -> _Result | None:
        names = [name for name in tablet.shape.measurements if name in self._columns]
        tags = {tablet.shape.measurements[index]: _distinct(tablet.columns[index]) for index in tag_indexes(tablet)}
        conditions = self._conditions(tags, int(tablet.times.min()), int(tablet.times.max()))
        selected = ", ".join([self._time, *map(quote_name, names)])

        def rows_of(page: ResultPage) -> Tablet:
            times, *columns = (column.cells for column in page.columns)
            return _like(tablet, times, dict(zip(names, columns, strict=True)))

        statement = f"SELECT {selected} FROM {self._quoted_name} WHERE {conditions}"
        return self._session.read(statement, lambda pages: consume(map(rows_of, pages)))

    def _conditions(self, tags: Mapping[str, Collection[str]], low: int, high: int) -> str:
        """Select a time range and these values of each tag, where "" includes null. Other tags must be null."""
        conditions = [f"{self._time} BETWEEN {low} AND {high}"]
        for name in self._tags:
            values, quoted = tags.get(name, ()), quote_name(name)
            if len(values) <= LISTED_TAGS_MAX:
                listed = ", ".join(quote_string(value) for value in sorted(values))
                choices = [f"{quoted} IN ({listed})"] if values else []
                if not values or "" in values:
                    choices.append(f"{quoted} IS NULL")
                conditions.append(f"({' OR '.join(choices)})")
        return " AND ".join(conditions)


def _tags_of_file(plan: ImportPlan, table: TargetTable) -> dict[str, set[str]]:
    tags = {name: {value} for name, value in table.name_tags.items()}
    return tags | {name: {key[index] for key in plan.keys} for index, name in enumerate(table.tags)}


def _distinct(tags: Column) -> set[str]:
    first = np.unique(value_hashes(tags), return_index=True)[1]
    return {(tag or b"").decode(errors="replace") for tag in tags[first].tolist()}


class StoredTreeRows:
    """The rows of the devices in the tree."""

    def __init__(self, catalog: ImportCatalog) -> None:
        self._catalog = catalog

    def overlap(self, plan: ImportPlan) -> int | None:
        """Return the time of a stored point that is in a series and in the time range of a file."""
        paths = [
            f"{destination.device}.{destination.measurement}"
            for key in plan.keys
            for destination in plan.destinations(key, self._catalog) or ()
            if destination.measurement in self._catalog(destination.device)
        ]
        if not paths or (time_range := _time_range(plan)) is None:
            return None
        for start in range(0, len(paths), QUERIED_COLUMNS_MAX):
            statement = _select_series(paths[start : start + QUERIED_COLUMNS_MAX], *time_range)
            if rows := self._catalog.session.query(f"{statement} LIMIT 1"):
                return int(rows[0][0])
        return None

    def read(self, tablet: Tablet, consume: Callable[[Iterator[Tablet]], _Result]) -> _Result | None:
        existing = self._catalog(tablet.device)
        names = [name for index in value_indexes(tablet) if (name := tablet.shape.measurements[index]) in existing]
        if not names:
            return None
        paths = [f"{tablet.device}.{name}" for name in names]

        def measurement(column: PageColumn) -> str:
            return parse_path(column.name).removeprefix(f"{tablet.device}.")

        def rows_of(page: ResultPage) -> Tablet:
            times, *columns = page.columns
            return _like(tablet, times.cells, {measurement(column): column.cells for column in columns})

        statement = _select_series(paths, int(tablet.times.min()), int(tablet.times.max()))
        return self._catalog.session.read(statement, lambda pages: consume(map(rows_of, pages)))


def _select_series(paths: Sequence[str], low: int, high: int) -> str:
    selected = ", ".join(display_path(path).removeprefix(f"{ROOT}.") for path in paths)
    return f"SELECT {selected} FROM {ROOT} WHERE time >= {low} AND time <= {high}"
