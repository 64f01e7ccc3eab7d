"""SELECT ... INTO: the rows of a query are written to other series; the answer says how many points went where."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import numpy as np
from msgspec import structs

from iotdb_cluster.columns import ClientType, Column, DataType, RowBatch, Tablet, TextColumn, as_type, client_shape
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.errors import CallerError, Status
from iotdb_cluster.limits import SCAN_BATCH_ROWS
from iotdb_cluster.outcomes import Outcome, outcome_of
from iotdb_cluster.query.expressions.compiler import SUBSTITUTES_MAX
from iotdb_cluster.query.expressions.values import refuse
from iotdb_cluster.query.plan import Plan, QueryContext, header_of, in_memory
from iotdb_cluster.query.requests import MatchSeries, Steps, Write
from iotdb_cluster.query.tree.devices import parts_of
from iotdb_cluster.query.tree.matching import match_sets
from iotdb_cluster.query.tree.planner import columns_of, finder, match_all
from iotdb_cluster.query.tree.select_list import ResultColumn, compiler_for
from iotdb_cluster.schema import join_path, split_device, split_path, takes
from iotdb_cluster.sql.ast.queries import Query, Target
from iotdb_cluster.sql.times import integer_of
from iotdb_cluster.sql.tree.names import node_of, shown_path
from iotdb_cluster.sql.tree.request_names import parse_path

COPY = "::"  # the same nodes as the source, from this place on
_NO_PAIRS = (
    "select into: the correspondence between the placeholder and the raw time series could not be established: "
    "`::` stands alone for all names"
)
_NODE = re.compile(r"\$\{([0-9]+)\}")  # one node of the source
_WIDER = {
    ClientType.INT32: (ClientType.INT64, ClientType.FLOAT, ClientType.DOUBLE),
    ClientType.INT64: (ClientType.FLOAT, ClientType.DOUBLE),
    ClientType.FLOAT: (ClientType.DOUBLE,),
}
Prepare = Callable[[Query, QueryContext], Steps[Plan]]


@dataclass(slots=True)
class _Route:
    """One column's way: `source` and `name` say where from, `path` where to; `place` is its column in the rows.

    `kind` is its type there, `type` that of the series to which it goes.
    """

    source: str  # the device, "" where the rows are not aligned by device
    name: str
    place: int
    path: str
    aligned: bool
    kind: ClientType
    type: ClientType
    written: int = 0


def prepare_into(query: Query, context: QueryContext, prepare: Prepare) -> Steps[Plan]:
    """Runs the query with `prepare`, and writes its rows. Raises CallerError."""
    if query.last:
        raise refuse("select into: last clauses are not supported.")
    if query.tags:
        raise refuse("select into: GROUP BY TAGS clause are not supported.")
    plain = structs.replace(query, into=())
    plan = yield from prepare(plain, context)
    sink = _Sink(context.user)
    if not plan.header.columns:  # nothing of what it names is there
        routes: list[_Route] = []
    elif query.by_device:
        routes = yield from _copied_by_device(plain, query.into, plan, context, sink)
    else:
        current = replace(context, dialect=CURRENT_DIALECT)  # targets get the declared types of their sources
        known = yield from match_all(plain, context, SUBSTITUTES_MAX + 1)
        columns = columns_of(plain, compiler_for(finder(known, query.from_, current), current, stored=query.stored))
        routes = _routes(query.into, columns, plan.header.physical)
        yield from _check_types(routes)
        while len(rows := (yield from plan.fetch(SCAN_BATCH_ROWS))):
            yield from sink.write(rows, routes)
    yield from plan.close()  # after a failure, the runner closes the scans
    if sink.rejection is not None:
        raise sink.rejection
    return _report(routes, query.by_device)


def _report(routes: Sequence[_Route], by_device: bool) -> Plan:
    texts = [[shown_path(route.source) for route in routes]] if by_device else []
    texts += [[route.name for route in routes], [shown_path(route.path) for route in routes]]
    names = ("SourceDevice", "SourceColumn", "TargetTimeseries")[3 - len(texts) :]
    header = header_of(
        [*((name, DataType.TEXT) for name in names), ("Written", DataType.INT32)], "QUERY", ignore_time=True
    )
    columns = [Column.of(DataType.TEXT, cells) for cells in texts]
    columns.append(Column(DataType.INT32, np.array([route.written for route in routes], np.int32)))
    return in_memory(header, RowBatch(np.zeros(len(routes), np.int64), columns))


# --- where columns go -------------------------------------------------------------------------------------------------
def _placed(text: str, nodes: Sequence[str]) -> str:
    """A node, or name, with the nodes of the source in their places."""

    def node(match: re.Match[str]) -> str:
        at = integer_of(match[1]) or 0
        if at >= len(nodes):
            raise refuse(f"select into: the source has no node {at}: {join_path(nodes)}")
        return nodes[at]

    return _NODE.sub(node, text)


def _device(target: Target, source: Sequence[str]) -> str:
    """The device that a target stands for, for a source with these nodes (its device)."""
    nodes = split_path(target.device)
    if COPY in nodes:
        at = nodes.index(COPY)
        nodes = (*nodes[:at], *source[at:])
    return join_path([_placed(node, source) for node in nodes])


def _is_open(target: Target) -> bool:
    return COPY in target.device or COPY in target.names or any("${" in text for text in (target.device, *target.names))


def _routes(targets: Sequence[Target], columns: Sequence[ResultColumn], places: Sequence[int]) -> list[_Route]:
    pairs = [(target, name) for target in targets for name in target.names]
    if any(COPY in target.names[1:] or target.names[:1] == (COPY,) != target.names for target in targets):
        raise refuse(_NO_PAIRS)
    if len(targets) == 1 and targets[0].names == (COPY,):
        pairs *= len(columns)
    if len(pairs) != len(columns):
        raise refuse("select into: the number of source columns and the number of target paths should be the same.")
    routes = []
    for (target, name), column, place in zip(pairs, columns, places, strict=True):
        series = column.value.series
        if series is None and _is_open(target):
            raise refuse("select into: placeholders can only be used in raw time series data queries.")
        nodes = () if series is None else split_path(series.path)
        measured = name if series is None else series.measurement if name == COPY else _placed(name, nodes)
        path = f"{_device(target, nodes[:-1])}.{measured}"
        kind = ClientType[column.value.kind.name]
        routes.append(_Route("", column.name, place, path, target.aligned, kind, kind))
    _check_different(routes)
    return routes


def _check_different(routes: Sequence[_Route]) -> None:
    if len({route.path for route in routes}) < len(routes):
        raise refuse("select into: target paths in into clause should be different.")


def _check_types(routes: Sequence[_Route]) -> Steps[None]:
    """Take the types of the series that exist already; raises CallerError where a column does not fit."""
    answers = yield MatchSeries(tuple(route.path for route in routes), exact=True)
    for route, found in zip(routes, answers, strict=True):
        for series in found[:1]:
            kind = ClientType[series.declared_type]
            if kind not in _WIDER.get(route.type, ()) and not takes(kind, route.type, CURRENT_DIALECT):
                raise refuse(
                    f"The data type of target path ({shown_path(series.path)}[{kind.name}]) is not compatible "
                    f"with the data type of source column ({route.name}[{route.type.name}])."
                )
            route.type = kind


# --- writing ----------------------------------------------------------------------------------------------------------
class _Sink:
    """Writes result rows as `user`. Rows that can never be stored do not stop the others; `rejection` is the first."""

    def __init__(self, user: str) -> None:
        self._user = user
        self.rejection: CallerError | None = None

    def write(self, rows: RowBatch, routes: Sequence[_Route]) -> Steps[None]:
        """Write one tablet for each device."""
        devices: dict[tuple[str, bool], list[_Route]] = {}
        for route in routes:
            devices.setdefault((split_device(route.path)[0], route.aligned), []).append(route)
        for (device, aligned), own in devices.items():
            columns = [as_type(rows.columns[route.place], route.kind, route.type) for route in own]
            present = np.logical_or.reduce([column.mask() for column in columns])
            if not present.any():
                continue
            names, types = [split_device(route.path)[1] for route in own], [route.type for route in own]
            values = [column[present] for column in columns]
            tablet = Tablet(device, client_shape(tuple(names), tuple(types)), rows.times[present], values)
            try:
                yield Write(tablet, aligned, self._user)
            except CallerError as error:
                if outcome_of(error) is not Outcome.REJECTED or error.code is Status.NO_PERMISSION:
                    raise
                self.rejection = self.rejection or error
            for route, column in zip(own, columns, strict=True):
                route.written += int(np.count_nonzero(column.mask()))


# --- by device --------------------------------------------------------------------------------------------------------
def _copied_by_device(
    query: Query, targets: Sequence[Target], plan: Plan, context: QueryContext, sink: _Sink
) -> Steps[list[_Route]]:
    """Write rows that name their device in the first column. Nothing is written before all is known to fit."""
    header = plan.header
    names, places = header.columns[1:], header.physical[1:]
    types = [ClientType[name] for name in header.type_names or [kind.name for kind in header.types]][1:]
    matched = yield from match_sets(query, context)
    selected = np.isin(matched.fleet.set_of, list(parts_of(query, context, matched)))
    sources = list(map(shown_path, matched.fleet.take(np.flatnonzero(selected)).devices))
    if len(targets) not in (1, len(sources)) or (len(sources) > 1 and len(targets) == 1 and not _is_open(targets[0])):
        raise refuse("select into: the number of source devices and the number of target devices should be the same.")
    routes: dict[str, list[_Route]] = {}
    for source, target in zip(sources, list(targets) * (len(sources) if len(targets) == 1 else 1), strict=True):
        device = parse_path(source)
        routes[source] = _device_routes(target, device, names, places, types)
    every = [route for own in routes.values() for route in own]
    _check_different(every)
    yield from _check_types(every)
    seen: dict[str, None] = {}  # devices without rows are not reported
    while len(rows := (yield from plan.fetch(SCAN_BATCH_ROWS))):
        labels = rows.columns[0].values
        by_label: dict[bytes, list[int]] = {}
        for row, label in enumerate(labels.tolist() if isinstance(labels, TextColumn) else []):
            by_label.setdefault(label, []).append(row)
        for label, own_rows in by_label.items():
            seen[label.decode()] = None
            yield from sink.write(rows[np.array(own_rows)], routes[label.decode()])
    return [route for label in seen for route in routes[label]]


def _device_routes(
    target: Target, device: str, names: Sequence[str], places: Sequence[int], types: Sequence[ClientType]
) -> list[_Route]:
    wanted = tuple(names) if target.names == (COPY,) else target.names
    if len(wanted) != len(names):
        raise refuse("select into: the number of source columns and the number of target paths should be the same.")
    nodes = split_path(device)
    into = _device(target, nodes)
    return [
        _Route(device, name, place, f"{into}.{_placed(node_of(measured), nodes)}", target.aligned, kind, kind)
        for name, place, kind, measured in zip(names, places, types, wanted, strict=True)
    ]
