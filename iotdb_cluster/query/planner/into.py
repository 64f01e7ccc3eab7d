"""SELECT ... INTO: writes the rows of a query to other series, and reports the number of points for each."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import numpy as np
from msgspec import structs

from iotdb_cluster.common.blocks import Tablet, client_shape
from iotdb_cluster.common.columns import Column, RowBatch
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import SCAN_BATCH_ROWS
from iotdb_cluster.common.sql_names import backquoted
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.dialects.write_outcomes import WriteOutcome, outcome_of
from iotdb_cluster.query.expressions.values import invalid_query, string_cells
from iotdb_cluster.query.plan import PlanHeader, QueryContext, QueryPlan, header_of, in_memory_plan
from iotdb_cluster.query.planner.compiler import EXPANSIONS_MAX
from iotdb_cluster.query.planner.devices import compile_sets
from iotdb_cluster.query.planner.matching import match_sets
from iotdb_cluster.query.planner.plain_select import is_aggregation
from iotdb_cluster.query.planner.select_list import compiler_for
from iotdb_cluster.query.planner.series import compile_columns, match_all, series_finder
from iotdb_cluster.query.requests import FindChange, FindTargets, MatchSeries, SeriesInfo, Steps, Write
from iotdb_cluster.schema import accepts_type, join_path, split_device, split_path
from iotdb_cluster.schema.text_conversion import becomes_text, converted_column
from iotdb_cluster.sql.ast.expressions import Path
from iotdb_cluster.sql.ast.queries import IntoTarget, Query
from iotdb_cluster.sql.names import display_node, display_path, node_of, unquote
from iotdb_cluster.sql.request_names import parse_path
from iotdb_cluster.sql.times import integer_of

COPY = "::"  # in a device, the rest of the source's device; as a measurement, the source's measurement
_NODE = re.compile(r"\$\{([0-9]+)\}")  # one node of the source's path
_ONLY_RAW = "select into: placeholders can only be used in raw time series data queries."
HELD_BYTES_MAX = tunable(8_388_608, tests=(0, 2_000))  # of the rows that wait for the end of their query
HELD_COLUMN_BYTES = 400  # estimated memory of the objects of a column
Prepare = Callable[[Query, QueryContext], Steps[QueryPlan]]


@dataclass(slots=True)
class _Route:
    """The target series of one result column, and the number of points written to it."""

    source: str  # the device, "" unless the rows are aligned by device
    name: str  # the column's name
    position: int  # the column's index in the rows
    path: str
    aligned: bool
    source_type: ClientType
    target_type: ClientType
    written: int = 0


def prepare_into(query: Query, context: QueryContext, prepare: Prepare) -> Steps[QueryPlan]:
    """Run the query with `prepare`, and write its rows. All targets are checked first. Raises CallerError."""
    if query.last:
        raise invalid_query("select into: last clauses are not supported.")
    if query.tags:
        raise invalid_query("select into: GROUP BY TAGS clause are not supported.")
    if not query.stored:
        _check_targets(query)
    # A continuous query repeats a range that has failed, so it can write its rows as they come.
    sink = _Sink(context.user, holds=not query.stored, compares=context.records_loads and not query.stored)
    while True:
        plan = yield from prepare(structs.replace(query, into=()), context)
        routes: list[_Route] = []
        if plan.header.columns:
            routes = yield from (_copy_by_device if query.by_device else _copy_by_time)(query, plan, context, sink)
        yield from plan.close()  # after a failure, the runner closes the scans
        if (yield from sink.finish()):
            break
        sink = _Sink(context.user, holds=False, compares=False)
    if sink.rejection is not None:
        raise sink.rejection
    return _report(routes, query.by_device)


def _report(routes: Sequence[_Route], by_device: bool) -> QueryPlan:
    cells = [[display_path(route.source) for route in routes]] if by_device else []
    cells += [[route.name for route in routes], [display_path(route.path) for route in routes]]
    names = ("SourceDevice", "SourceColumn", "TargetTimeseries")[3 - len(cells) :]
    named = [*((name, DataType.TEXT) for name in names), ("Written", DataType.INT32)]
    header = header_of(named, "QUERY", ignore_time=True)
    columns = [Column.of(DataType.TEXT, column) for column in cells]
    columns.append(Column(DataType.INT32, np.array([route.written for route in routes], np.int32)))
    return in_memory_plan(header, RowBatch(np.zeros(len(routes), np.int64), columns))


# --- targets ----------------------------------------------------------------------------------------------------------
def _check_targets(query: Query) -> None:
    """Raise CallerError for mistakes that would otherwise write to unexpected series."""
    for target in query.into:
        if COPY in split_path(target.device)[:-1]:
            raise invalid_query("select into: placeholder `::` can only be used at the end of the path.")
        if any(integer_of(index) == 0 for text in (target.device, *target.names) for index in _NODE.findall(text)):
            raise invalid_query("select into: the i of ${i} should be greater than 0.")
        if COPY in target.names and not _has_named_columns(query):
            raise invalid_query(_ONLY_RAW)
    if len({(target.device, target.aligned) for target in query.into}) > len({target.device for target in query.into}):
        raise invalid_query("select into: alignment property must be the same for the same device.")


def _has_named_columns(query: Query) -> bool:
    return all(item.alias or isinstance(item.expression, Path) for item in query.items)


def _has_placeholder(*parts: str) -> bool:
    return any(COPY in split_path(part) or "${" in part for part in parts)


def _substitute(template: str, source: Sequence[str]) -> str:
    """Replace each ${i} in a node of a target path with node i of the source path."""
    indexes = [integer_of(text) or 0 for text in _NODE.findall(template)]
    if max(indexes, default=-1) >= len(source):
        raise invalid_query(f"select into: the source has no node {max(indexes)}: {display_path(join_path(source))}")
    if not indexes or _NODE.fullmatch(template) or not any('"' in source[index] for index in indexes):
        return _NODE.sub(lambda match: source[integer_of(match[1]) or 0], template)
    name = _NODE.sub(lambda match: _node_to_name(source[integer_of(match[1]) or 0]), _node_to_name(template))
    return _name_to_node(name)


def _name_to_node(name: str) -> str:
    return node_of(backquoted(name))


def _node_to_name(node: str) -> str:
    return unquote(display_node(node))


def _target_path(target: IntoTarget, measurement: str, device: Sequence[str], name: str | None) -> str:
    """Resolve placeholders with the nodes of the source's device, and its measurement if it has one."""
    nodes = split_path(target.device)
    end = nodes.index(COPY) if COPY in nodes else len(nodes)
    copied = device[end:] if COPY in nodes else ()
    source = device if name is None else (*device, name)
    last = source[-1] if measurement == COPY else _substitute(measurement, source)
    return join_path([*(_substitute(node, device) for node in nodes[:end]), *copied, last])


def _column_targets(targets: Sequence[IntoTarget], columns: int) -> list[tuple[IntoTarget, str]]:
    """Return the INTO target device and measurement for each result column.

    If INTO names only one measurement and it has a placeholder, it applies to every column.
    """
    if any(COPY in target.names and len(target.names) > 1 for target in targets):
        raise invalid_query(
            "select into: the correspondence between the placeholder and the raw time series could not be established: "
            "`::` must be the only measurement of its device"
        )
    pairs = [(target, name) for target in targets for name in target.names]
    if len(pairs) == 1 and _has_placeholder(pairs[0][1]):
        pairs *= columns
    if len(pairs) != columns:
        raise invalid_query(
            "select into: the number of source columns and the number of target paths should be the same."
        )
    return pairs


def _columns(header: PlanHeader) -> list[tuple[str, int, ClientType]]:
    """Return the name, position in the rows and type of each column."""
    types = [ClientType[name] for name in header.type_names or [kind.name for kind in header.types]]
    return list(zip(header.columns, header.physical, types, strict=True))


def _check_routes(routes: Sequence[_Route], query: Query) -> Steps[None]:
    """Check the target series, and adopt the types of those that exist.

    Raises CallerError for duplicate targets, incompatible types and missing privileges.
    """
    if len({route.path for route in routes}) < len(routes):
        raise invalid_query("select into: target paths in into clause should be different.")
    # A continuous query waits for missing privileges, so neither its runs nor its trial with LIMIT 0 require them here.
    are_targets = not query.stored and query.limit != 0
    matches = yield MatchSeries(tuple(route.path for route in routes), exact=True, are_targets=are_targets)
    for route, existing in zip(routes, matches, strict=True):
        for series in existing[:1]:
            kind = ClientType[series.declared_type]
            tolerated = query.stored and (route.target_type, kind) == (ClientType.INT64, ClientType.FLOAT)
            tolerated |= becomes_text(route.source_type, kind)
            if not tolerated and not accepts_type(kind, route.target_type, CURRENT_DIALECT):
                raise invalid_query(
                    f"The data type of target path ({display_path(series.path)}[{kind.name}]) is not compatible "
                    f"with the data type of source column ({route.name}[{route.target_type.name}])."
                )
            route.target_type = kind


# --- writing ----------------------------------------------------------------------------------------------------------
class _Sink:
    """Writes result rows as `user`. Rejected rows do not stop the others; `rejection` keeps the first such error.

    If it `holds` the rows until the query has ended, a query that fails writes nothing. If they become too many, it
    discards them, and the query has to run again. Meanwhile it `compares` them until one changes a stored value,
    because the first write must know that.
    """

    def __init__(self, user: str, *, holds: bool, compares: bool) -> None:
        self._user = user
        self._holds = holds
        self._compares = compares
        self._held: list[Write] | None = []  # None once there were too many
        self._held_bytes = 0
        self.rejection: CallerError | None = None

    def begin(self, routes: Sequence[_Route]) -> Steps[None]:
        if self._compares:
            self._compares = yield FindTargets([(route.path, route.target_type) for route in routes])

    def finish(self) -> Steps[bool]:
        """Write the rows that are held back. Return False if they were too many."""
        if self._held is None:
            return False
        held, self._held = self._held, []
        for request in held:
            yield from self._store(request)
        return True

    def _add(self, request: Write) -> Steps[None]:
        if not self._holds:
            yield from self._store(request)
            return
        tablet = request.tablet
        self._held_bytes += RowBatch(tablet.times, tablet.columns).nbytes + HELD_COLUMN_BYTES * len(tablet.columns)
        if self._compares and (yield FindChange(tablet)):
            self._compares = False
        if self._held is not None and self._held_bytes <= HELD_BYTES_MAX:
            self._held.append(request)
        else:
            self._held = None

    def _store(self, request: Write) -> Steps[None]:
        try:
            yield request
        except CallerError as error:
            if outcome_of(error) is not WriteOutcome.REJECTED or error.code is Status.NO_PERMISSION:
                raise
            self.rejection = self.rejection or error

    def write(self, rows: RowBatch, routes: Sequence[_Route]) -> Steps[None]:
        """Write a batch of rows to their target series, with one tablet for each device."""
        devices: dict[tuple[str, bool], list[_Route]] = {}
        for route in routes:
            devices.setdefault((split_device(route.path)[0], route.aligned), []).append(route)
        for (device, aligned), device_routes in devices.items():
            columns = [
                converted_column(rows.columns[route.position], route.source_type, route.target_type)
                for route in device_routes
            ]
            present = np.logical_or.reduce([column.mask() for column in columns])
            if not present.any():
                continue
            names = tuple([split_device(route.path)[1] for route in device_routes])
            types = tuple([route.target_type for route in device_routes])
            values = [column[present] for column in columns]
            tablet = Tablet(device, client_shape(names, types), rows.times[present], values)
            yield from self._add(Write(tablet, aligned, self._user))
            for route, column in zip(device_routes, columns, strict=True):
                route.written += int(np.count_nonzero(column.mask()))


def _copy_by_time(query: Query, plan: QueryPlan, context: QueryContext, sink: _Sink) -> Steps[list[_Route]]:
    """Write the rows of a time-aligned query to their targets, and return the routes with their counts."""
    columns = _columns(plan.header)
    sources: list[SeriesInfo | None] = [None] * len(columns)
    has_placeholders = any(_has_placeholder(target.device, *target.names) for target in query.into)
    if (has_placeholders and not is_aggregation(query)) or not (context.dialect.extended_types or query.levels):
        # The header lacks the source series, and for older clients also the declared types.
        current = replace(context, dialect=CURRENT_DIALECT)
        series_by_pattern = yield from match_all(query, context, EXPANSIONS_MAX + 1)
        compiler = compiler_for(series_finder(series_by_pattern, query.from_, current), current, stored=query.stored)
        values = [column.value for column in compile_columns(query, compiler)]
        if len(values) != len(columns):
            raise invalid_query("select into: the matching series changed while the query was planned; run it again")
        sources = [value.series for value in values]
        columns = [(*column[:2], ClientType[value.kind.name]) for column, value in zip(columns, values, strict=True)]
    routes = []
    pairs = _column_targets(query.into, len(columns))
    for (target, measurement), (name, position, kind), series in zip(pairs, columns, sources, strict=True):
        if series is not None:
            path = _target_path(target, measurement, split_path(series.device), series.measurement)
        elif _has_placeholder(target.device, measurement):
            raise invalid_query(_ONLY_RAW)
        else:
            path = f"{target.device}.{measurement}"
        routes.append(_Route("", name, position, path, target.aligned, kind, kind))
    yield from _check_routes(routes, query)
    yield from sink.begin(routes)
    while len(rows := (yield from plan.fetch(SCAN_BATCH_ROWS))):
        yield from sink.write(rows, routes)
    return routes


def _copy_by_device(query: Query, plan: QueryPlan, context: QueryContext, sink: _Sink) -> Steps[list[_Route]]:
    """Write the rows of an ALIGN BY DEVICE query to their targets. Return the routes of devices that had rows."""
    columns, targets, named = _columns(plan.header)[1:], query.into, _has_named_columns(query)
    matched = yield from match_sets(query, context)
    selected = np.isin(matched.selection.set_of, list(compile_sets(query, context, matched)))
    labels = list(map(display_path, matched.selection.take(np.flatnonzero(selected)).devices))
    if len(targets) == 1 and _has_placeholder(targets[0].device, *targets[0].names):
        targets *= len(labels)
    if len(targets) != len(labels):
        raise invalid_query(
            "select into: the number of source devices and the number of target devices should be the same."
        )
    routes: dict[str, list[_Route]] = {}
    for label, target in zip(labels, targets, strict=True):
        device, routes[label] = parse_path(label), []
        pairs = _column_targets([target], len(columns))
        for (_, measurement), (name, position, kind) in zip(pairs, columns, strict=True):
            node = node_of(name) if name.startswith("`") else _name_to_node(name)
            path = _target_path(target, measurement, split_path(device), node if named or measurement == COPY else None)
            routes[label].append(_Route(device, name, position, path, target.aligned, kind, kind))
    all_routes = [route for device_routes in routes.values() for route in device_routes]
    yield from _check_routes(all_routes, query)
    yield from sink.begin(all_routes)
    seen: dict[str, None] = {}  # devices without rows are not reported
    while len(rows := (yield from plan.fetch(SCAN_BATCH_ROWS))):
        by_label: dict[bytes, list[int]] = {}
        for row, cell in enumerate(string_cells(rows.columns[0])):
            by_label.setdefault(cell, []).append(row)
        for cell, device_rows in by_label.items():
            seen[cell.decode()] = None
            yield from sink.write(rows[np.array(device_rows)], routes[cell.decode()])
    return [route for label in seen for route in routes[label]]
