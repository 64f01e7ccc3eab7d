"""Writes the queries of a chart of the tree's series.

A request names series, because the console has listed and sorted them. For a link, `_require_charted` compares each
with the chart's patterns instead of the series that they match, so a refusal does not show what exists.
"""

from __future__ import annotations

import json
from collections.abc import Sequence

from iotdb_cluster.common import chart_requests as requests
from iotdb_cluster.common.chart_requests import ChartQuery, ResultColumns
from iotdb_cluster.schema import ROOT, split_path
from iotdb_cluster.schema.globs import Glob
from iotdb_cluster.sql.request_names import parse_path
from iotdb_cluster.tables.charts.definition import NODE, checked_pattern
from iotdb_cluster.tables.charts.lasting import RECENT_READINGS, guess_lasting
from iotdb_cluster.tables.charts.reach import Reach, Span, duration_of, span_of
from iotdb_cluster.tables.errors import semantic_error

PATH_CHECKS_MAX = 200_000  # comparisons of a request's paths with the chart's patterns
_NUMBERS = ("INT32", "INT64", "FLOAT", "DOUBLE")
_NUMBER_AGGREGATES = ("avg", "min_value", "max_value", "count")
_ORDERED_TYPES = {"BOOLEAN": "INT32", "TEXT": "STRING"}  # min_value and max_value need these casts


def _below_root(pattern: str) -> str:
    """Return a checked pattern for SELECT ... FROM root."""
    if split_path(parse_path(pattern))[1].lower() == ROOT:  # the rest would be read as a full path
        raise semantic_error(f"{pattern} is not a legal path: only its first node can be {ROOT}")
    return pattern.removeprefix(f"{ROOT}.")


def _require_no_wildcard(path: str) -> None:
    """Keep a request's `*` out of a SELECT clause, where it could also multiply two series."""
    if any("*" in node and not node.startswith("`") for node in NODE.findall(path)):
        raise semantic_error(f"{path} is a pattern: name each series")


def _unit_of(*properties: str | None) -> str:
    """Return the unit from a series' tags or attributes, which are JSON objects."""
    pairs = (pair for text in properties if text for pair in json.loads(text).items())
    return next((str(value) for key, value in pairs if key.lower() in ("unit", "units")), "")


def _listed_series(result: ResultColumns) -> object:
    rows = zip(*(result.by_name[name] for name in ("Timeseries", "DataType", "Tags", "Attributes")), strict=True)
    return [{"path": path, "type": kind, "unit": _unit_of(tags, attributes)} for path, kind, tags, attributes in rows]


def _aggregates_of(operand: str, kind: str, *, has_lasts: bool) -> list[str]:
    """Return the calls for the windows of a series. The first is the value that is drawn."""
    if kind in _NUMBERS:
        return [f"{name}({operand})" for name in (*_NUMBER_AGGREGATES, *["last_value"] * has_lasts)]
    ordered = f"CAST({operand} AS {_ORDERED_TYPES[kind]})" if kind in _ORDERED_TYPES else operand
    extremes = [] if kind == "BLOB" else [f"min_value({ordered})", f"max_value({ordered})"]
    return [f"last_value({operand})", *extremes, f"count({operand})"]


class TreeChart:
    """Writes the queries of one chart. Raises CallerError if a pattern is malformed."""

    def __init__(self, reach: Reach) -> None:
        self._reach = reach
        self._patterns = reach.chart.patterns()

    def query(self, request: requests.ChartRequest) -> ChartQuery:
        reach = self._reach
        match request:
            case requests.SeriesPage(pattern, limit, offset):
                sql = f"SHOW TIMESERIES {self._pattern(pattern)} LIMIT {limit} OFFSET {offset}"
                return ChartQuery(sql, rows_max=limit, summarize=_listed_series)
            case requests.SeriesCount(pattern):
                return ChartQuery(f"COUNT TIMESERIES {self._pattern(pattern)}")
            case requests.Extent(bounds, pattern):
                span, names = reach.of_extent(bounds)
                items = ", ".join(
                    f"{name}_time({_below_root(self._pattern(pattern))})" for name in dict.fromkeys(names)
                )
                return ChartQuery(f"SELECT {items} FROM root{self._where(span)} GROUP BY LEVEL = 0")
            case requests.TopSeries():
                return self._top_series(request)
            case requests.SeriesWindows():
                return self._windows(request)
            case requests.MeanWindows():
                return self._mean_windows(request)
            case requests.SeriesPoints(paths, bounds):
                sql = f"SELECT {', '.join(self._operands(paths))}\nFROM root{self._where(reach.of_values(bounds))}"
                return ChartQuery(sql, shown_sql=sql)
            case requests.SeriesNewest(paths, before):
                operands = ", ".join(self._operands(paths))
                return ChartQuery(f"SELECT LAST {operands} FROM root{self._where(reach.of_newest(before))}")
            case requests.SeriesLasting():
                return self._lasting(request)
            case requests.SeriesLastSeen():
                return self._last_seen(request)
        raise semantic_error(f"a chart of the tree has no request {type(request).__name__}")

    # --- what a link may name -----------------------------------------------------------------------------------------

    def _pattern(self, position: int) -> str:
        if position >= len(self._patterns):
            raise semantic_error(f"the chart has only {len(self._patterns)} patterns")
        return self._patterns[position]

    def _require_charted(self, patterns: Sequence[str]) -> None:
        """Raise CallerError if a pattern is malformed, or if a link's chart does not include it."""
        for pattern in patterns:
            checked_pattern(pattern)
        if not self._reach.is_link:
            return
        if len(patterns) * len(self._patterns) > PATH_CHECKS_MAX:
            raise semantic_error("the chart has too many series of different types: select those of one type")
        globs = [Glob(split_path(parse_path(pattern))) for pattern in self._patterns]
        for nodes in (split_path(parse_path(pattern)) for pattern in patterns):
            self._reach.require(any(glob.includes(nodes) for glob in globs))

    def _operands(self, paths: Sequence[str]) -> list[str]:
        self._require_charted(paths)
        for path in paths:
            _require_no_wildcard(path)
        return list(map(_below_root, paths))

    def _operand_and_devices(self, measurement: requests.Measurement) -> tuple[str, str]:
        node = measurement.node
        if not NODE.fullmatch(node):
            raise semantic_error(f"{node} is not the name of a measurement")
        _require_no_wildcard(node)
        self._require_charted([f"{device}.{node}" for device in measurement.devices])
        for device in set(measurement.devices) - {ROOT}:  # the node must not complete an open backquote
            checked_pattern(device)
        return f"CAST({node} AS DOUBLE)" if measurement.needs_cast else node, ", ".join(measurement.devices)

    def _where(self, span: Span) -> str:
        conditions = self._reach.during("time", span)
        return f"\nWHERE {' AND '.join(conditions)}" if conditions else ""

    # --- queries ------------------------------------------------------------------------------------------------------

    def _top_series(self, request: requests.TopSeries) -> ChartQuery:
        operand, devices = self._operand_and_devices(request.measurement)
        name = "avg" if request.aggregate == "avg" else f"{request.aggregate}_value"
        selected = f"FROM {devices}{self._where(self._reach.of_values(request.bounds))}"
        if not request.is_uniform:  # ALIGN BY DEVICE requires one type
            return ChartQuery(f"SELECT {name}({request.measurement.node}) {selected}")
        score = f"{name}({operand})"
        ranked = f"HAVING {score} >= 0 OR {score} < 0 ORDER BY {score} {request.order}, DEVICE LIMIT {request.count}"
        return ChartQuery(f"SELECT {score} {selected} {ranked} ALIGN BY DEVICE")

    def _window_clauses(self, bounds: requests.Bounds, step_ms: int) -> str:
        """Return WHERE and GROUP BY. The windows begin where the request says, also if the range begins later."""
        span, allowed = span_of(bounds), self._reach.of_values(bounds)
        start, end = map(self._reach.timestamp, span)
        if end - start > requests.ROWS_MAX * step_ms * self._reach.per_ms:
            raise semantic_error(f"a chart has at most {requests.ROWS_MAX} windows: choose longer ones")
        where = "" if allowed == span else self._where(allowed)
        return f"{where}\nGROUP BY ([{start}, {end}), {duration_of(step_ms)})"

    def _windows(self, request: requests.SeriesWindows) -> ChartQuery:
        operands = self._operands([series.path for series in request.series])
        calls = [
            _aggregates_of(operand, series.type, has_lasts=request.has_lasts)
            for operand, series in zip(operands, request.series, strict=True)
        ]
        source = f"\nFROM root{self._window_clauses(request.bounds, request.step)}"
        sql = f"SELECT {', '.join(call for own in calls for call in own)}{source}"
        return ChartQuery(sql, shown_sql=f"SELECT {', '.join(own[0] for own in calls)}{source}")

    def _mean_windows(self, request: requests.MeanWindows) -> ChartQuery:
        operand, devices = self._operand_and_devices(request.measurement)
        source = f"\nFROM {devices}{self._window_clauses(request.bounds, request.step)}, LEVEL = 0"
        calls = ", ".join(f"{name}({operand})" for name in _NUMBER_AGGREGATES)
        return ChartQuery(f"SELECT {calls}{source}", shown_sql=f"SELECT avg({operand}){source}")

    def _lasting(self, request: requests.SeriesLasting) -> ChartQuery:
        (operand,) = self._operands([request.path])
        where = self._where(self._reach.of_last_times(requests.Bounds(end=request.before)))

        def guess(result: ResultColumns) -> object:
            return guess_lasting(result.times, next(iter(result.by_name.values()), []), is_number=request.is_number)

        sql = f"SELECT {operand} FROM root{where} ORDER BY TIME DESC LIMIT {RECENT_READINGS}"
        return ChartQuery(sql, summarize=guess)

    def _last_seen(self, request: requests.SeriesLastSeen) -> ChartQuery:
        operands = [_below_root(pattern) for pattern in self._patterns if NODE.findall(pattern)[-1] == request.node]
        if not operands:
            raise semantic_error(f"no pattern of the chart ends with {request.node}")
        per_ms, where = self._reach.per_ms, self._where(self._reach.of_last_times(request.bounds))

        def without_values(result: ResultColumns) -> object:
            paths = next(iter(result.by_name.values()), [])
            times = [[path, time / per_ms] for path, time in zip(paths, result.times, strict=True)]
            return {"times": times, "more": result.has_more}

        sql = f"SELECT LAST {', '.join(operands)} FROM root{where} ORDER BY TIME ASC"
        return ChartQuery(sql, summarize=without_values)
