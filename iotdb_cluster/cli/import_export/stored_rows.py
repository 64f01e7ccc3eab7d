"""Finds and reads the stored rows that an input may overwrite, in tables and in the tree."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cache

import numpy as np

from iotdb_cluster.cli.client.connection import ResultPage
from iotdb_cluster.cli.import_export.files.batch import TableTablet, tag_indexes, value_indexes
from iotdb_cluster.cli.import_export.files.extents import TableExtent, TimeSpan, TreeExtent, covering_span, extend_span
from iotdb_cluster.cli.import_export.files.hashes import value_hashes
from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.import_export.files.table_plan import time_name
from iotdb_cluster.cli.import_export.import_catalog import ImportCatalog
from iotdb_cluster.cli.import_export.import_session import QueryRefused
from iotdb_cluster.common.blocks import Tablet, client_shape
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.postgres.quoting import quote_name, quote_string
from iotdb_cluster.schema import ROOT, split_device
from iotdb_cluster.sql.names import display_path
from iotdb_cluster.sql.request_names import parse_path
from iotdb_cluster.tables.catalog import HIDDEN_TIME, Category

LISTED_TAGS_MAX = 2_000  # a query selects the range of a tag with more values
LISTED_CHARS_MAX = 200_000  # or with longer ones
QUERIED_COLUMNS_MAX = 200
QUERIED_DEVICES_MAX = 200
_ROUNDING_ENCODINGS = (b"RLE", b"TS_2DIFF")

type WriteTarget = tuple[str, str]  # a database and its table, or "" and a device of the tree


def write_target(tablet: Tablet) -> WriteTarget:
    return tablet.database if isinstance(tablet, TableTablet) else "", tablet.device


def distinct_tags(tags: Column) -> set[str]:
    """Return the values of a tag column, with "" for null."""
    first = np.unique(value_hashes(tags) * tags.mask(), return_index=True)[1]
    return {_text(tag) for tag in tags[first].tolist()}


def _text(cell: bytes | None) -> str:
    return (cell or b"").decode(errors="replace")


class StoredRows:
    """The data on the server before an import. Its methods raise `QueryRefused` for data that cannot be read.

    `skips_hidden` treats data that the account may not read as absent.
    """

    def __init__(self, catalog: ImportCatalog, *, skips_hidden: bool) -> None:
        self._catalog = catalog
        self._skips_hidden = skips_hidden
        self._table = cache(lambda database, name: _StoredTable(catalog, database, name))

    def overlap(self, extent: TableExtent | TreeExtent) -> dict[WriteTarget, TimeSpan]:
        """Return the times at which an input may write to a device that has stored values, by table or device."""
        if isinstance(extent, TreeExtent):
            return {("", device): span for device, span in self._tree_overlap(extent).items()}
        table = self._table(extent.database, extent.table)
        if HIDDEN_TIME in table.names(Category.TIME) and extent.span != TimeSpan(0, 0):
            raise DataFileError(f"{extent.table} is an undated reference table: import rows with times into another")
        fields = [name for name in table.names(Category.FIELD) if extent.columns is None or name in extent.columns]
        if not fields or not self._is_visible(table) or (span := table.overlap(extent, fields)) is None:
            return {}
        return {(extent.database, extent.table): span}

    def read[Result](self, tablet: Tablet, consume: Callable[[Iterator[Tablet]], Result]) -> Result:
        """Pass the stored rows in a tablet's time range to `consume`, with those of its tags and fields that exist.

        There may be rows of other devices too. A retry calls `consume` again.
        """
        span = TimeSpan(int(tablet.times.min()), int(tablet.times.max()))
        if isinstance(tablet, TableTablet):
            return self._table(tablet.database, tablet.device).read(tablet, span, consume)

        def rows_of(page: ResultPage) -> Tablet:
            times, *columns = page.columns
            names = tuple(split_device(parse_path(column.name))[1] for column in columns)
            shape = client_shape(names, tuple(column.client_type for column in columns))
            return Tablet(tablet.device, shape, np.asarray(times.cells.values), [column.cells for column in columns])

        paths = (display_path(f"{tablet.device}.{name}") for name in tablet.shape.measurements)
        selected = ", ".join(path.removeprefix(f"{ROOT}.") for path in paths)
        statement = f"SELECT {selected} FROM {ROOT} WHERE {_tree_condition(span)}"
        return self._catalog.session.select(statement, lambda pages: consume(map(rows_of, pages)))

    def read_devices[Result](
        self, target: WriteTarget, tags: Mapping[str, Collection[str]], consume: Callable[[Iterator[Tablet]], Result]
    ) -> Result:
        """Pass the tags and attributes of a table's devices with these tags to `consume`, as rows at time 0."""
        table = self._table(*target)
        if not table.names(Category.ATTRIBUTE) or not self._is_visible(table):
            return consume(iter(()))
        return table.read_devices(tags, consume)

    def is_rounded(self, tablet: Tablet, column: int) -> bool:
        """Return whether queries round the values of a series, because of its encoding."""
        if isinstance(tablet, TableTablet):
            return False
        path = display_path(f"{tablet.device}.{tablet.shape.measurements[column]}")
        return any(row[4] in _ROUNDING_ENCODINGS for row in self._catalog.session.query(f"SHOW TIMESERIES {path}"))

    def _is_visible(self, table: _StoredTable) -> bool:
        if self._catalog.privileges.sees_written_rows(table.database, table.name):
            return True
        if self._skips_hidden:
            return False
        raise QueryRefused(f"this account lacks SELECT on rows of {table.database}.{table.name} that it may insert")

    def _tree_overlap(self, extent: TreeExtent) -> dict[str, TimeSpan]:
        privileges = self._catalog.privileges
        if extent.subtree and privileges.sees_written_points(extent.subtree[0]) and self._is_empty(*extent.subtree):
            return {}
        spans = extent.device_spans()
        devices = []
        for device in spans:
            if privileges.sees_written_points(device):
                devices.append(device)
            elif not self._skips_hidden and self._catalog(device):
                raise QueryRefused(f"this account lacks READ_DATA on {display_path(device)}")
        overlap: dict[str, TimeSpan] = {}
        for start in range(0, len(devices), QUERIED_DEVICES_MAX):
            chosen = {device: spans[device] for device in devices[start : start + QUERIED_DEVICES_MAX]}
            stored = self._stored_spans(chosen)
            overlap |= {name: both for name, span in chosen.items() if (both := span.intersection(stored.get(name)))}
        return overlap

    def _is_empty(self, prefix: str, span: TimeSpan) -> bool:
        """Return whether a path is known to have no points below it in a time range."""
        statement = f"SELECT count(**) FROM {display_path(prefix)} WHERE {_tree_condition(span)} GROUP BY LEVEL = 0"
        has_points = self._catalog.session.read(
            statement, lambda pages: any(any(column.cells.tolist()) for page in pages for column in page.columns)
        )
        return has_points is False

    def _stored_spans(self, written: Mapping[str, TimeSpan]) -> Mapping[str, TimeSpan]:
        """Return the time range of each device's points, within that of all written ones."""

        def spans_of(pages: Iterator[ResultPage]) -> dict[str, TimeSpan]:
            spans: dict[str, TimeSpan] = {}
            for column in (column for page in pages for column in page.columns):
                if (time := column.cells.tolist()[0]) is not None:
                    path = parse_path(column.name.partition("(")[2].removesuffix(")"))
                    extend_span(spans, split_device(path)[0], TimeSpan(time, time))
            return spans

        devices = ", ".join(map(display_path, written))
        condition = _tree_condition(covering_span(written.values()))
        statement = f"SELECT min_time(*), max_time(*) FROM {devices} WHERE {condition}"
        stored = self._catalog.session.read(statement, spans_of)
        return written if stored is None else stored  # the devices have too many series for one query


def _tree_condition(span: TimeSpan) -> str:
    return f"time >= {span.low} AND time <= {span.high}"


class _StoredTable:
    """The queries of one table. It has no columns if it does not exist."""

    def __init__(self, catalog: ImportCatalog, database: str, name: str) -> None:
        self.database = database
        self.name = name
        self._session = catalog.table_session
        self._columns = catalog.columns(database, name)
        self._quoted_name = f"{quote_name(database)}.{quote_name(name)}"
        self._time = quote_name(time_name(self._columns))

    def names(self, category: Category) -> list[str]:
        return [name for name, column in self._columns.items() if column.category is category]

    def overlap(self, extent: TableExtent, fields: Sequence[str]) -> TimeSpan | None:
        conditions = [self._time_condition(extent.span), *self._tag_conditions(extent.tag_values)]
        if len(fields) < min(len(self.names(Category.FIELD)), QUERIED_COLUMNS_MAX):
            conditions.append(f"({' OR '.join(f'{quote_name(name)} IS NOT NULL' for name in fields)})")
        rows = f"FROM {self._quoted_name} WHERE {' AND '.join(conditions)}"
        if not self._session.select(f"SELECT {self._time} {rows} LIMIT 1", lambda pages: sum(p.rows for p in pages)):
            return None
        span = self._shared_span(extent, rows)
        if span is None or (times := extent.times()) is None:
            return span

        def has_written_time(pages: Iterator[ResultPage]) -> bool:
            stored = (np.asarray(page.columns[0].cells.values) for page in pages)
            return any((times.take(times.searchsorted(each), mode="clip") == each).any() for each in stored)

        statement = f"SELECT DISTINCT {self._time} {rows} AND {self._time_condition(span)}"
        return None if self._session.read(statement, has_written_time) is False else span

    def _shared_span(self, extent: TableExtent, rows: str) -> TimeSpan | None:
        """Return the times in which a device has both stored and written rows. `rows` has FROM and WHERE."""
        tags = self.names(Category.TAG)

        def shared_spans(pages: Iterator[ResultPage]) -> list[TimeSpan]:
            shared = None
            for page in pages:
                for low, high, *cells in zip(*(column.cells.tolist() for column in page.columns), strict=True):
                    written = extent.device_span(dict(zip(tags, map(_text, cells), strict=True)))
                    if low is not None and (both := TimeSpan(low, high).intersection(written)):
                        shared = both.union(shared)
            return [shared] if shared else []

        listed = ", ".join(map(quote_name, tags))
        selected = ", ".join(filter(None, (f"min({self._time}), max({self._time})", listed)))
        spans = self._session.read(f"SELECT {selected} {rows}{f' GROUP BY {listed}' if tags else ''}", shared_spans)
        return extent.span if spans is None else next(iter(spans), None)  # None: too many devices for one query

    def read[Result](
        self, tablet: TableTablet, span: TimeSpan, consume: Callable[[Iterator[Tablet]], Result]
    ) -> Result:
        names = tablet.shape.measurements
        tags = {names[index]: distinct_tags(tablet.columns[index]) for index in tag_indexes(tablet)}
        stored_fields = set(self.names(Category.FIELD))
        fields = [names[index] for index in value_indexes(tablet) if names[index] in stored_fields]
        if not fields:
            return consume(iter(()))
        selected = [*self.names(Category.TAG), *fields]
        conditions = [self._time_condition(span), *self._tag_conditions(lambda name: tags.get(name, ("",)))]

        def rows_of(page: ResultPage) -> Tablet:
            times, *columns = (column.cells for column in page.columns)
            schema = [self._columns[name] for name in selected]
            return TableTablet.of(self.database, self.name, schema, np.asarray(times.values), columns)

        statement = (
            f"SELECT {self._time}, {', '.join(map(quote_name, selected))} FROM {self._quoted_name} "
            f"WHERE {' AND '.join(conditions)}"
        )
        return self._session.select(statement, lambda pages: consume(map(rows_of, pages)))

    def read_devices[Result](
        self, tags: Mapping[str, Collection[str]], consume: Callable[[Iterator[Tablet]], Result]
    ) -> Result:
        def rows_of(page: ResultPage) -> Tablet:
            schema = [self._columns[column.name] for column in page.columns]
            columns = [column.cells for column in page.columns]
            return TableTablet.of(self.database, self.name, schema, np.zeros(page.rows, np.int64), columns)

        conditions = " AND ".join(self._tag_conditions(lambda name: tags.get(name, ("",))))
        statement = f"SHOW DEVICES FROM {self._quoted_name}{f' WHERE {conditions}' if conditions else ''}"
        return self._session.select(statement, lambda pages: consume(map(rows_of, pages)))

    def _time_condition(self, span: TimeSpan) -> str:
        return f"{self._time} BETWEEN {span.low} AND {span.high}"

    def _tag_conditions(self, tag_values: Callable[[str], Collection[str] | None]) -> Iterator[str]:
        """Yield conditions that select at least these values of each tag, where "" includes null."""
        for name in self.names(Category.TAG):
            values = tag_values(name)
            if values is None:
                continue
            quoted = quote_name(name)
            if len(values) <= LISTED_TAGS_MAX and sum(map(len, values)) <= LISTED_CHARS_MAX:
                condition = f"{quoted} IN ({', '.join(map(quote_string, sorted(values)))})"
            else:
                condition = f"{quoted} BETWEEN {quote_string(min(values))} AND {quote_string(max(values))}"
            yield f"({condition} OR {quoted} IS NULL)" if "" in values else condition
