"""A `TableReader` over rows in Python lists, written with plain loops, and a driver that runs queries on it."""

from __future__ import annotations

import math
from bisect import bisect
from collections import Counter
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC
from functools import cache
from itertools import compress, count, cycle, groupby, islice

import numpy as np
import pyarrow as pa
from msgspec import structs

from iotdb_cluster.common.columns import Column, TextColumn, decode_blobs
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.postgres.queries import BoundParameter, PostgresSession
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.meta.saved_queries import defined_view
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.storage.read.value_bounds import TextFilter
from iotdb_cluster.table_sql.execute.engine import Engine, EngineInput, EngineLimits
from iotdb_cluster.table_sql.execute.execution import Execution, TableQueryOptions
from iotdb_cluster.table_sql.execute.neighbor_input import DeviceRuns, NeighborInput
from iotdb_cluster.table_sql.execute.postgres import PostgresExecution, result_columns
from iotdb_cluster.table_sql.execute.string_bytes import built_string_bytes
from iotdb_cluster.table_sql.optimize.rules import RULES
from iotdb_cluster.table_sql.postgres.dialect import POSTGRES_DIALECT
from iotdb_cluster.table_sql.views.saved_queries import plan_view
from iotdb_cluster.tables.arrays import ARROW_TYPES, LABEL_TYPE, from_arrow
from iotdb_cluster.tables.catalog import Category, SavedQuery, Table, TableColumn, TableKind
from iotdb_cluster.tables.changes import DefineView
from iotdb_cluster.tables.errors import unknown_table
from iotdb_cluster.tables.saved_queries import expand_view
from iotdb_cluster.tables.scans.fragments import FragmentDeclinedError
from iotdb_cluster.tables.scans.interface import AggregateScan, DeviceList, FragmentScan, LatestScan
from iotdb_cluster.tables.scans.tallies import tally_rows
from iotdb_cluster.tables.scans.value_tests import filter_batch
from tests.support.plan_checks import with_checks

NOW_MS = 1_750_000_000_000


@cache
def shared_engine(_purpose="queries"):
    return Engine(EngineLimits(128 * MIB))


def finish(steps):
    """Run a query generator to completion, serving its reads in process, and return its result."""
    response = None
    try:
        while True:
            response = read(steps.send(response))
    except StopIteration as stop:
        return stop.value


def read(cluster_read):
    return finish(cluster_read.steps)


def immediate_result(value):
    """Return a generator that finishes with `value` without yielding."""
    yield from ()
    return value


@dataclass
class Devices:
    """A fake selection that holds the rows of each device."""

    rows: list

    def __len__(self):
        return len(self.rows)

    def take(self, positions):
        return Devices([self.rows[position] for position in positions])


class Cursor:
    def __init__(self, rows, types, batch_rows=7):
        self.schema = pa.schema(types.items())
        self.rows, self.batch_rows = iter(rows), batch_rows

    def next(self):
        rows = list(islice(self.rows, self.batch_rows))
        return immediate_result(pa.RecordBatch.from_pylist(rows, self.schema) if rows else None)


class MemoryTables:
    """The tables of a database `db`. A row is a dict by column name; `requests` logs the scans."""

    partition_interval = 10**12

    def __init__(self):
        self.tables, self.rows, self.requests = {}, {}, []
        self.now = NOW_MS
        self.warnings = ()  # those of the last query
        self._ids = count(1)

    def create(self, name, definition, rows=()):
        """Create a table from "name TYPE [CATEGORY], ...". A row is a dict, or a tuple that starts with the time."""
        columns = [TableColumn("time", ClientType.TIMESTAMP, Category.TIME)]
        for column, kind, *category in map(str.split, definition.split(",")):
            columns.append(TableColumn(column, ClientType[kind], Category[category[0] if category else "FIELD"]))
        self.tables[name] = Table("db", name, tuple(columns))
        names = [column.name for column in columns]
        self.rows[name] = [row if isinstance(row, dict) else dict(zip(names, row, strict=True)) for row in rows]
        return self

    def create_dated(self, name, definition, rows=()):
        """Like `create`, for a dated reference table."""
        self.create(name, definition, rows)
        self.tables[name] = structs.replace(self.tables[name], kind=TableKind.DATED)
        return self

    def create_view(self, name, query, *, zone="UTC", precision="ms"):
        """Create or replace a saved query, as CREATE OR REPLACE VIEW does."""
        for table in [table for table in self.tables.values() if not table.id]:  # a view refers to its sources by id
            columns = tuple(structs.replace(column, id=number) for number, column in enumerate(table.columns))
            self.tables[table.name] = structs.replace(table, columns=columns, id=next(self._ids))
        plan = plan_view(query, (), ParseContext(zone_info(zone), self.now, precision), self.table)
        change = DefineView("db", name, plan.columns, SavedQuery(query, zone, None, plan.sources), None, False, True)
        self.tables[name] = defined_view(self.tables.get(name) or Table("db", name, (), next(self._ids)), change)
        return self

    def _by_id(self, _database, table_id):
        return next((table for table in self.tables.values() if table.id == table_id), None)

    def table(self, database, name):
        name = name.lower()
        if name not in self.tables or database not in (None, "db"):
            raise unknown_table(database or "db", name)
        return expand_view(self.tables[name], self._by_id, lambda *_: "root", zone_info)

    def devices(self, table, _tags):
        devices = {}
        for row in sorted(self.rows[table.name], key=lambda row: row["time"]):
            devices.setdefault(tuple(row.get(tag.name) for tag in table.tags), []).append(row)
        labels = {
            label.name: pa.array([rows[0].get(label.name) for rows in devices.values()], pa.large_string())
            for label in (*table.tags, *table.attributes)
        }
        return immediate_result(DeviceList(table, labels, Devices(list(devices.values()))))

    def scan(self, request):
        self.requests.append(request)
        table = request.devices.table
        if isinstance(request, AggregateScan):
            windows = list(zip(request.starts.tolist(), request.ends.tolist(), strict=True))
            merged = [[] for _ in request.groups]
            for group, rows in zip(request.groups, request.devices.selection.rows, strict=True):
                merged[group] = sorted(merged[group] + rows, key=lambda row: row["time"])
            groups = DeviceList(table, {}, Devices(merged))
            return Cursor(*self.partials(groups, [name for name, _ in request.fields], windows))
        if isinstance(request, LatestScan):
            rows, types = self.partials(request.devices, request.fields, [(request.low, request.high)])
            return Cursor(
                rows, {name: kind for name, kind in types.items() if name.startswith(("device", *request.ends))}
            )
        if isinstance(request, FragmentScan):
            return Cursor(fragment_results(request), {field.name: field.type for field in request.fragment.schema})
        rows = []
        for position, all_rows in enumerate(request.devices.selection.rows):
            inside, per_device = (
                [row for row in all_rows if request.low <= row["time"] <= request.high],
                request.rows_each,
            )
            inside = [row | {"": position} for row in inside] if request.with_positions else inside
            rows += inside[:per_device] if per_device > 0 else inside[per_device:]
        types = {
            name: LABEL_TYPE if name in request.devices.labels else ARROW_TYPES[table.by_name[name].type]
            for name in request.columns
        }
        return Cursor(rows[: request.rows_max or None], types | {"": pa.int64()} if request.with_positions else types)

    def partition_span(self, devices, low, high):
        interval = self.partition_interval
        starts = {row["time"] // interval * interval for rows in devices.selection.rows for row in rows}
        starts = [start for start in starts if low - interval < start <= high]
        return immediate_result((min(starts), max(starts) + interval - 1) if starts else None)

    def warning_about(self, _table, _low, _high):
        return None

    def counters(self):
        return immediate_result(Counter())

    def partials(self, devices, fields, windows):
        types = {
            "device": pa.int32(),
            "time": pa.int64(),
            **dict.fromkeys(("rows", "first_time", "last_time"), pa.int64()),
        }
        for index, name in enumerate(fields):
            kind = ARROW_TYPES[devices.table.by_name[name].type]
            types |= {f"{part}_{index}": kind for part in ("min", "max", "first", "last")}
            types |= {f"{part}_{index}": pa.int64() for part in ("count", "first_time", "last_time")}
            types[f"sum_{index}"] = types[f"remainder_{index}"] = pa.float64()
        results = []
        for device, all_rows in enumerate(devices.selection.rows):
            for low, high in sorted(
                {windows[max(0, bisect(windows, (row["time"], math.inf)) - 1)] for row in all_rows}
            ):
                if rows := [row for row in all_rows if low <= row["time"] <= high]:
                    result = {"device": device, "time": low, "rows": len(rows)}
                    result |= {"first_time": rows[0]["time"], "last_time": rows[-1]["time"]}
                    for index, name in enumerate(fields):
                        result |= {f"{part}_{index}": value for part, value in field_partials(rows, name).items()}
                    results.append(result)
        return results, types

    def query(self, text, *, zone=UTC, precision="ms", pushdown=True, engine=None, rules=RULES, **checks):
        """Return the header as "name:TYPE" and the rows. DATE is yyyymmdd."""
        connection = (engine or shared_engine()).connect()
        options = TableQueryOptions(
            ParseContext(zone, self.now, precision),
            "db",
            pushdown,
            rules=with_checks(rules),
            **checks,
        )
        execution = Execution(connection, self, options, read)
        try:
            batches = [finish(execution.start(text, 1_000))]
            while not execution.ended:
                batches.append(execution.fetch(1_000))
        finally:
            connection.close()
        self.warnings = execution.warnings
        kinds = [kind for _, kind in execution.columns]
        rows = [row for batch in batches for row in zip(*map(cells, batch.columns, kinds), strict=True)]
        return [f"{name}:{kind.name}" for name, kind in execution.columns], rows

    def postgres_query(self, text, parameters=(), *, zone=UTC, precision="ms", pushdown=True, rules=RULES):
        """Run a query of the PostgreSQL dialect. Return the header as "name:type", and the rows."""
        options = TableQueryOptions(
            ParseContext(zone, self.now, precision),
            "db",
            pushdown,
            dialect=POSTGRES_DIALECT,
            rules=with_checks(rules),
            session=PostgresSession("db", "root", 1, {}),
            parameters=tuple(BoundParameter(*pair) for pair in parameters),
        )
        with closing(shared_engine().connect()) as connection:
            execution = PostgresExecution(connection, self, options, read)
            batches = [finish(execution.start(text, 1_000))]
            while not execution.ended:
                batches.append(execution.fetch(1_000))
        self.warnings = execution.warnings
        rows = [
            row
            for batch in filter(len, batches)
            for row in zip(*(c.to_pylist() for c in batch.arrow.columns), strict=True)
        ]
        return [f"{name}:{kind.name}" for name, kind in result_columns(execution.columns, execution.types)], rows


def fragment_results(scan):
    """Run a fragment on two interleaved halves of the rows, without those that bounds and patterns exclude.

    The first half is tallied, if the fragment and the rows allow it.
    """
    if scan.conditions.cost_max is not None:  # all tables here are small, but early stops must be tested too
        raise FragmentDeclinedError
    fragment = scan.fragment
    rows = [
        {"device": int(scan.groups[device]), "position": device}
        | {name: row.get(column.name) for name, column in fragment.inputs.items()}
        for device, all_rows in enumerate(scan.devices.selection.rows)
        for row in all_rows
        if scan.low <= row["time"] <= scan.high
    ]
    for name, (low, high) in fragment.bounds.items():
        rows = [row for row in rows if row[name] is not None and not (row[name] < low or row[name] > high)]
    for name, patterns in (fragment.patterns or {}).items():
        column = Column.of(DataType.TEXT, [row[name] for row in rows])
        rows = list(compress(rows, TextFilter((name, DataType.TEXT), patterns).matches(column)))
    schema = pa.schema(
        {"device": pa.int32()} | {name: ARROW_TYPES[column.type] for name, column in fragment.inputs.items()}
    )
    if fragment.neighbors:
        yield from neighbor_results(scan, rows, schema)
        return
    for half in filter(None, (rows[::2], rows[1::2]) if fragment.is_grouped else (rows,)):
        table = pa.Table.from_pylist(half, schema)
        sql = fragment.sql
        if fragment.tally and half[0] is rows[0] and (classes := classes_of(fragment, table)) is not None:
            table = pa.table(classes)
            sql = fragment.tally.sql
        strings = Reservation("the strings that it computes", built_string_bytes(fragment, *table.to_batches()))
        with strings, closing(shared_engine("fragments").connect()) as connection:
            result = connection.table(sql, {"scanned": EngineInput(table.schema, table.to_batches)})
        if fragment.row_filter:  # the data groups then apply this filter instead
            kept = pa.table(filter_batch(fragment.row_filter, *table.to_batches(), table.column_names))
            assert repr(kept.select(result.column_names).to_pylist()) == repr(result.to_pylist())
        yield from result.rename_columns(fragment.schema.names).to_pylist()


def classes_of(fragment, table):
    columns = {name: from_arrow(table[name], column.type) for name, column in fragment.stored_inputs.items()}
    (devices,) = table.drop_columns(list(columns)).to_batches()
    return tally_rows(fragment.tally, devices, np.arange(len(table)), np.ones(len(table), np.int64), columns)


def neighbor_results(scan, rows, schema):
    """Run a fragment with neighbor columns on runs of varying lengths, which arrive out of order."""
    fragment = scan.fragment
    lengths = cycle((9, 1, 2, 30, 4))
    runs = []
    for position, own in groupby(rows, lambda row: row["position"]):
        while run := list(islice(own, next(lengths))):
            runs.append(DeviceRuns(pa.RecordBatch.from_pylist(run, schema), np.array([position]), np.array([len(run)])))
    source = NeighborInput(fragment, fragment.neighbors, np.flatnonzero(scan.edges.is_shared))
    with closing(shared_engine("fragments").connect()) as connection:
        batches = EngineInput(source.schema(schema), lambda: source.batches(runs[::-1], connection))
        result = connection.table(fragment.sql, {"scanned": batches})
    for batch in source.edges:
        scan.edges.add(batch)
    return result.rename_columns(fragment.schema.names).to_pylist()


def field_partials(rows, name):
    points = [(row["time"], row[name]) for row in rows if row.get(name) is not None]
    if not points:
        return {"count": 0}
    values = [value for _, value in points]
    ranked = sorted(values, key=lambda value: (isinstance(value, float) and math.isnan(value), value))
    parts = {"count": len(values), "min": ranked[0], "max": ranked[-1], "first": values[0], "last": values[-1]}
    parts |= {"first_time": points[0][0], "last_time": points[-1][0]}
    if all(isinstance(value, int) for value in values):
        parts["remainder"] = float(sum(values) - int(float(sum(values))))
    return parts | ({"sum": float(sum(values))} if isinstance(values[0], int | float) else {})


def cells(column, kind):
    if not isinstance(column.values, TextColumn):
        return column.tolist()
    strings = (decode_blobs(column.values) if kind is ClientType.BLOB else column.values).tolist()
    strings = strings if kind is ClientType.BLOB else [text.decode() for text in strings]
    return [text if present else None for text, present in zip(strings, column.mask(), strict=True)]
