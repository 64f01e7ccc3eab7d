"""A reference implementation of 0.12 queries with plain loops, independent of the server's code.

Series are dicts of points. A `Query` renders its own SQL, and `Model.evaluate` computes its result: a list with the
header followed by the rows. A cell is None, bool, int, float or str. An invalid query raises `Refused` with the
expected status code.
"""

from __future__ import annotations

import math
import re
import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone, tzinfo
from fractions import Fraction
from itertools import pairwise
from typing import Any
from zoneinfo import ZoneInfo

from tests.query.naive_database import NaiveDatabase

NUMBERS = ("INT32", "INT64", "FLOAT", "DOUBLE")
LOWEST, HIGHEST = -(1 << 63), (1 << 63) - 1
EPOCH = datetime(1970, 1, 1, tzinfo=ZoneInfo("UTC"))
PER_SECOND = {"ms": 10**3, "us": 10**6, "ns": 10**9}
Row = list[Any]


class Refused(Exception):
    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


@dataclass
class Series:
    path: str
    kind: str
    rounded: int | None  # decimal places that reads round to
    points: dict[int, Any] = field(default_factory=dict)

    @property
    def device(self) -> str:
        return self.path.rpartition(".")[0]

    @property
    def name(self) -> str:
        return self.path.rpartition(".")[2]


# --- values -----------------------------------------------------------------------------------------------------------
def float32(value: float) -> float:
    try:
        return float(struct.unpack(">f", struct.pack(">f", value))[0])
    except OverflowError:
        return math.copysign(math.inf, value)


def read(series: Series, value: Any) -> Any:
    """Return a stored value as a scan does: round(x * 10^p) / 10^p in double precision, with halves rounded up."""
    if series.rounded is None or not math.isfinite(value):
        return value
    scale = float(10**series.rounded)
    if abs(value * scale) >= 2.0**63:
        return value
    result = math.floor(Fraction(value * scale) + Fraction(1, 2)) / scale
    return float32(result) if series.kind == "FLOAT" else result


def constant(text: str, kind: str) -> Any:
    """Convert a literal of a WHERE clause to a series' data type."""
    if kind == "TEXT":
        return text[1:-1] if text[0] in "'\"" else text
    if kind == "BOOLEAN":
        return text.lower() == "true"
    try:
        if kind in ("INT32", "INT64"):
            number = int(text)
            if not -(1 << (31 if kind == "INT32" else 63)) <= number < 1 << (31 if kind == "INT32" else 63):
                raise ValueError
            return number
        return float32(float(text)) if kind == "FLOAT" else float(text)
    except ValueError:
        raise Refused(411) from None


def sort_key(value: Any) -> Any:
    """Return a sort key that puts NaN last, like Java's Double.compare."""
    if isinstance(value, float) and math.isnan(value):
        return (1, 0.0)
    return (0, value)


def like(pattern: str) -> str:
    out, index = "", 0
    while index < len(pattern):
        if pattern[index] == "\\" and index + 1 < len(pattern):
            index += 1
            out += re.escape(pattern[index])
        else:
            out += {"%": ".*", "_": "."}.get(pattern[index]) or re.escape(pattern[index])
        index += 1
    return f"^{out}$"


# --- conditions -------------------------------------------------------------------------------------------------------
@dataclass
class Atom:
    """A single predicate. `target` is "time" or a path; `op` is a comparison, "in", "not in", "like" or "regexp"."""

    target: str
    op: str
    values: list[str]

    @property
    def sql(self) -> str:
        if self.op in ("in", "not in"):
            return f"{self.target} {self.op} ({', '.join(self.values)})"
        return f"{self.target} {self.op} {self.values[0]}"


@dataclass
class Logical:
    """An AND, OR or NOT of other conditions."""

    word: str
    parts: list[Any]

    @property
    def sql(self) -> str:
        if self.word == "not":
            return f"not ({self.parts[0].sql})"
        return "(" + f" {self.word} ".join(part.sql for part in self.parts) + ")"


COMPARED: dict[str, Callable[[Any, Any], bool]] = {
    ">": lambda a, b: a > b,
    ">=": lambda a, b: a >= b,
    "<": lambda a, b: a < b,
    "<=": lambda a, b: a <= b,
    "=": lambda a, b: a == b,
    "!=": lambda a, b: a != b,
}


def atom_holds(atom: Atom, series: Series | None, value: Any) -> bool:
    """Evaluate a predicate on a value of `series`, or on a timestamp if `series` is None."""
    kind = "INT64" if series is None else series.kind
    if atom.op in ("like", "regexp"):
        pattern = atom.values[0][1:-1]
        return re.search(like(pattern) if atom.op == "like" else pattern, value, re.DOTALL) is not None
    wanted = [sort_key(constant(text, kind)) for text in atom.values]
    if atom.op in ("in", "not in"):
        return (sort_key(value) in wanted) == (atom.op == "in")
    return COMPARED[atom.op](sort_key(value), wanted[0])


def targets(where: Any) -> list[str]:
    """Return the paths that a condition refers to."""
    if isinstance(where, Logical):
        return [target for part in where.parts for target in targets(part)]
    return [] if where is None or where.target == "time" else [where.target]


def check_atom(atom: Atom, series: Series) -> None:
    if atom.op in ("like", "regexp"):
        if series.kind != "TEXT":
            raise Refused(411)
        return
    for text in atom.values:
        constant(text, series.kind)
    if series.kind == "TEXT" and atom.op not in ("=", "!=", "in", "not in"):
        raise Refused(411)


# --- queries ----------------------------------------------------------------------------------------------------------
@dataclass
class Item:
    """A SELECT item: a path suffix with an optional function, UDTF attributes and alias."""

    path: str
    function: str | None = None
    attributes: tuple[tuple[str, str], ...] = ()
    alias: str | None = None

    @property
    def sql(self) -> str:
        text = self.path
        if self.function is not None:
            more = "".join(f", '{key}'='{value}'" for key, value in self.attributes)
            text = f"{self.function}({self.path}{more})"
        return text + (f" AS {self.alias}" if self.alias else "")

    def shown(self, path: str) -> str:
        if self.alias:
            return self.alias
        if self.function is None:
            return path
        more = "".join(f', "{key}"="{value}"' for key, value in self.attributes)
        return f"{self.function}({path}{more})"


@dataclass
class GroupBy:
    """A GROUP BY time clause. The interval and step are (months, timestamp units)."""

    start: int
    end: int
    interval: tuple[int, int]
    step: tuple[int, int] | None
    left_open: bool
    unit: str = "ms"

    @property
    def sql(self) -> str:
        window = f"({self.start}, {self.end}]" if self.left_open else f"[{self.start}, {self.end})"
        lengths = [self.interval, *([self.step] if self.step else [])]
        return ", ".join([window, *(duration(length, self.unit) for length in lengths)])


def duration(length: tuple[int, int], unit: str) -> str:
    months, fixed = length
    return (f"{months}mo" if months else "") + (f"{fixed}{unit}" if fixed or not months else "")


@dataclass
class Query:
    kind: str  # raw, udtf, aggregation, window, window fill, fill, last
    items: list[Item]
    prefixes: list[str]
    where: Any = None
    group: GroupBy | None = None
    levels: list[int] = field(default_factory=list)
    fills: list[tuple[str, str, list[int], str]] = field(default_factory=list)  # type, method, ranges, constant
    time: int = 0  # the timestamp of a single-point FILL
    descending: bool = False
    ordered: bool = False
    without_null: str | None = None
    limit: int | None = None
    offset: int = 0
    slimit: int | None = None
    soffset: int = 0
    by_device: bool = False
    ragged: bool = False  # DISABLE ALIGN
    zone: str = "UTC"
    unit: str = "ms"  # the server's timestamp precision

    @property
    def sql(self) -> str:
        text = f"SELECT {'LAST ' if self.kind == 'last' else ''}{', '.join(item.sql for item in self.items)}"
        text += f" FROM {', '.join(self.prefixes)}"
        if self.kind == "fill":
            text += f" WHERE time = {self.time}"
        elif self.where is not None:
            text += f" WHERE {self.where.sql}"
        level = f"LEVEL = {', '.join(map(str, self.levels))}" if self.levels else ""
        if self.group is not None:
            text += f" GROUP BY ({self.group.sql}){', ' + level if level else ''}"
        elif level:
            text += f" GROUP BY {level}"
        if self.fills:
            text += f" FILL ({', '.join(fill_sql(fill, self.unit) for fill in self.fills)})"
        if self.ordered:
            text += f" ORDER BY TIME {'DESC' if self.descending else 'ASC'}"
        if self.without_null:
            text += f" WITHOUT NULL {self.without_null.upper()}"
        if self.limit is not None:
            text += f" LIMIT {self.limit}" + (f" OFFSET {self.offset}" if self.offset else "")
        if self.slimit is not None:
            text += f" SLIMIT {self.slimit}" + (f" SOFFSET {self.soffset}" if self.soffset else "")
        return text + (" ALIGN BY DEVICE" if self.by_device else " DISABLE ALIGN" if self.ragged else "")


def fill_sql(fill: tuple[str, str, list[int], str], unit: str) -> str:
    kind, method, ranges, value = fill
    if method == "value":
        return f"{kind}[{value}]"
    return f"{kind}[{', '.join([method, *(f'{reach}{unit}' for reach in ranges)])}]"


Column = tuple[str, str, dict[int, Any]]  # name, type, cells by time


class Model:
    """A set of series in memory that can evaluate queries."""

    def __init__(self) -> None:
        self.series: dict[str, Series] = {}

    # --- changes ------------------------------------------------------------------------------------------------------
    def create(self, path: str, kind: str, rounded: int | None) -> None:
        self.series[path] = Series(path, kind, rounded)

    def put(self, path: str, time: int, value: Any) -> None:
        series = self.series[path]
        series.points[time] = float32(value) if series.kind == "FLOAT" else value

    def delete(self, pattern: str, low: int, high: int) -> None:
        if any(len(node) > 1 and node.endswith("*") for node in pattern.split(".")):
            return  # in DELETE FROM only a bare * is a wildcard
        for series in self.match(pattern):
            series.points = {time: value for time, value in series.points.items() if not low <= time <= high}

    # --- paths --------------------------------------------------------------------------------------------------------
    def match(self, pattern: str) -> list[Series]:
        """Return the series whose paths start with the pattern, sorted by path."""
        nodes = pattern.split(".")
        matches = []
        for path in sorted(self.series):
            path_nodes = path.split(".")
            if len(path_nodes) >= len(nodes) and all(map(node_matches, nodes, path_nodes)):
                matches.append(self.series[path])
        return matches

    def expand(self, query: Query) -> list[tuple[Item, Series]]:
        matches = []
        for item in query.items:
            matched = [series for prefix in query.prefixes for series in self.match(f"{prefix}.{item.path}")]
            if item.alias and len(matched) > 1 and not query.levels:
                raise Refused(411)
            matches += [(item, series) for series in matched]
        return matches

    # --- conditions ---------------------------------------------------------------------------------------------------
    def bind(self, where: Any, paths: Callable[[str], list[Series]]) -> Any:
        """Resolve the paths of a condition to series, and check the types of its predicates."""
        if where is None:
            return None
        if isinstance(where, Logical):
            return (where.word, [self.bind(part, paths) for part in where.parts])
        if where.target == "time":
            return ("atom", where, None)
        matches = paths(where.target)
        for series in matches:
            check_atom(where, series)
        return ("and", [("atom", where, series) for series in matches]) if matches else ("never",)

    def holds(self, bound: Any, time: int, negated: bool = False) -> bool:
        """Evaluate a bound condition at a timestamp. A predicate on a missing value is false even if negated."""
        if bound is None:
            return True
        if bound[0] == "never":
            return False
        if bound[0] == "atom":
            _, atom, series = bound
            if series is None:
                return atom_holds(atom, None, time) != negated
            if time not in series.points:
                return False
            return atom_holds(atom, series, read(series, series.points[time])) != negated
        if bound[0] == "not":
            return self.holds(bound[1][0], time, not negated)
        combine = all if (bound[0] == "and") != negated else any
        return combine(self.holds(part, time, negated) for part in bound[1])

    def condition(self, query: Query) -> Callable[[int], bool]:
        def paths(target: str) -> list[Series]:
            out: list[Series] = []
            for prefix in query.prefixes:
                matches = self.match(f"{prefix}.{target}")
                if not matches:
                    raise Refused(411)
                out += [series for series in matches if series not in out]
            return out

        bound = self.bind(query.where, paths)
        return lambda time: self.holds(bound, time)

    # --- results ------------------------------------------------------------------------------------------------------
    def evaluate(self, query: Query) -> list[Row]:
        if query.by_device:
            return self.by_device(query)
        if query.kind == "last":
            return self.last(query)
        chosen = self.expand(query)
        if not query.levels:
            chosen = apply_slimit(query, chosen)
        if not chosen:
            return [[] if query.kind == "aggregation" or query.ragged else ["Time:INT64"]]
        columns = self.columns(query, chosen, self.condition(query) if query.kind != "fill" else always)
        if query.levels:
            columns = apply_slimit(query, columns)
        if query.ragged:
            return unaligned_rows(query, columns)
        rows = trim_rows(query, rows_of(query, columns), 1)
        if query.kind == "aggregation":
            return [[f"{name}:{kind}" for name, kind, _ in columns], *(row[1:] for row in rows)]
        return [["Time:INT64", *(f"{name}:{kind}" for name, kind, _ in columns)], *rows]

    def columns(self, query: Query, chosen: list[tuple[Item, Series]], passes: Callable[[int], bool]) -> list[Column]:
        """Compute the result columns of a query, each with its cells by time."""
        if query.kind == "raw":
            return [(item.shown(series.path), series.kind, scan(series, passes)) for item, series in chosen]
        if query.kind == "udtf":
            return [udtf(item, series, scan(series, passes)) for item, series in chosen]
        if query.kind == "fill":
            return [
                (item.shown(series.path), series.kind, {query.time: self.fill_point(query, series)})
                for item, series in chosen
            ]
        for item, series in chosen:
            check_aggregate(item.function or "", series.kind)
        if query.levels:
            return self.by_level(query, chosen, passes)
        columns = []
        for item, series in chosen:
            cells = aggregate_windows(query, item.function or "", [scan(series, passes)])
            if query.fills:
                cells = self.fill_windows(query, series, cells)
            columns.append((item.shown(series.path), result_type(item.function or "", series.kind), cells))
        return columns

    def by_level(self, query: Query, chosen: list[tuple[Item, Series]], passes: Callable[[int], bool]) -> list[Column]:
        groups: dict[str, tuple[Item, list[Series]]] = {}
        for item, series in chosen:
            nodes = series.path.split(".")
            kept = [node if index == 0 or index in query.levels else "*" for index, node in enumerate(nodes[:-1])]
            kept.append("*" if item.function == "count" and item.path == "*" else nodes[-1])
            _, members = groups.setdefault(f"{item.function}({'.'.join(kept)})", (item, []))
            if series not in members:
                members.append(series)
        columns = []
        for name, (item, members) in groups.items():
            function = item.function or ""
            kinds = {result_type(function, series.kind) for series in members}
            if len(kinds) > 1:
                raise Refused(411)
            cells = aggregate_windows(query, function, [scan(series, passes) for series in members])
            columns.append((name, kinds.pop(), cells))
        return columns

    def by_device(self, query: Query) -> list[Row]:
        devices: list[str] = []
        for prefix in query.prefixes:
            depth = len(prefix.split("."))
            matches = {series.device for series in self.match(prefix) if len(series.device.split(".")) >= depth}
            devices += [device for device in sorted(matches) if device not in devices]
        own = {
            device: {series.name: series for series in self.series.values() if series.device == device}
            for device in devices
        }
        columns: list[tuple[str, str, Item, str]] = []  # name, type, item, measurement
        for item in query.items:
            item_columns: dict[str, tuple[str, str, Item, str]] = {}
            for device in devices:
                names = sorted(name for name in own[device] if node_matches(item.path, name))
                if item.alias and len(names) > 1:
                    raise Refused(411)
                for name in names:
                    series = own[device][name]
                    if item.function:
                        check_aggregate(item.function, series.kind)
                    kind = result_type(item.function, series.kind) if item.function else series.kind
                    existing = item_columns.setdefault(name, (item.shown(name), kind, item, name))
                    if existing[1] != kind:
                        raise Refused(411)
            if not item_columns and devices and not item.path.endswith("*"):
                item_columns[item.path] = (item.shown(item.path), "TEXT", item, item.path)
            columns += item_columns.values()
        columns = apply_slimit(query, columns)
        for target in targets(query.where) if query.kind != "fill" else []:
            if devices and not any(node_matches(target, name) for device in devices for name in own[device]):
                raise Refused(411)
        header = ["Device:TEXT", *(f"{name}:{kind}" for name, kind, _, _ in columns)]
        rows: list[Row] = []
        for device in devices:
            chosen = [(item, own[device][name]) for _, _, item, name in columns if name in own[device]]

            def paths(target: str, device: str = device) -> list[Series]:
                return [own[device][name] for name in sorted(own[device]) if node_matches(target, name)]

            bound = self.bind(query.where, paths) if query.kind != "fill" else None
            if not chosen:
                continue
            cells = self.columns(query, chosen, lambda time, bound=bound: self.holds(bound, time))
            existing = {(id(item), series.name): part[2] for (item, series), part in zip(chosen, cells, strict=True)}
            wide: list[Column] = [
                (name, kind, existing.get((id(item), measurement), {})) for name, kind, item, measurement in columns
            ]
            times = sorted({time for _, _, part in cells for time in part}, reverse=query.descending)
            rows += [[time, device, *(part.get(time) for _, _, part in wide)] for time in times]
        rows = trim_rows(query, rows, 2)
        if query.kind == "aggregation":
            return [header, *(row[1:] for row in rows)]
        return [["Time:INT64", *header], *rows]

    def last(self, query: Query) -> list[Row]:
        passes = self.condition(query)
        chosen = apply_slimit(query, self.expand(query))
        rows: list[Row] = []
        shown: set[str] = set()
        for item, series in chosen:
            name = item.shown(series.path)
            if name in shown or not series.points:
                continue
            time = max(series.points)
            shown.add(name)
            if passes(time):
                rows.append([time, name, series.points[time], series.kind])
        if query.ordered:
            rows.sort(key=lambda row: row[0], reverse=query.descending)
        query_rows = rows[query.offset :]
        rows = query_rows if query.limit is None else query_rows[: query.limit]
        return [["Time:INT64", "timeseries:TEXT", "value:TEXT", "dataType:TEXT"], *rows]

    # --- fill ---------------------------------------------------------------------------------------------------------
    def fill_point(self, query: Query, series: Series) -> NaiveDatabase:
        cells = scan(series, always)
        if query.time in cells:
            return cells[query.time]
        _, method, ranges, value = next(
            (fill for fill in query.fills if fill[0] == series.kind), ("", "previous", [], "")
        )
        if method == "value":
            return value if series.kind == "TEXT" else constant(value, series.kind)
        low = LOWEST if not ranges else query.time - ranges[0]
        before = max((time for time in cells if low <= time <= query.time), default=None)
        if method != "linear":
            return None if before is None else cells[before]
        high = HIGHEST if not ranges else query.time + ranges[1]
        after = min((time for time in cells if query.time <= time <= high), default=None)
        if before is None or after is None:
            return None
        step = float(cells[after] - cells[before]) / float(after - before) * float(query.time - before)
        if series.kind in ("INT32", "INT64"):
            return cells[before] + math.trunc(step)
        interpolated = cells[before] + step
        return float32(interpolated) if series.kind == "FLOAT" else interpolated

    def fill_windows(self, query: Query, series: Series, cells: dict[int, Any]) -> dict[int, Any]:
        chosen = [fill for fill in query.fills if fill[0] in (series.kind, "ALL")]
        _, method, ranges, _ = chosen[0] if chosen else ("", "previousUntilLast", [], "")
        group = query.group
        assert group is not None
        if ranges and ranges[0] < group.interval[0] * 30 * 86_400_000 + group.interval[1]:
            return cells
        points = scan(series, always)
        newest = max(series.points, default=LOWEST)
        start = group.start + (1 if group.left_open else 0)
        before = [time for time in points if time < start]
        carried = points[max(before)] if before else None
        out = {}
        for time in sorted(cells):
            value = cells[time]
            if value is None and not (method == "previousUntilLast" and time > newest):
                value = carried
            out[time] = value
            carried = cells[time] if cells[time] is not None else carried
        return out


def always(_: int) -> bool:
    return True


def node_matches(pattern: str, node: str) -> bool:
    return pattern in ("*", node) or (pattern.endswith("*") and node.startswith(pattern[:-1]))


def scan(series: Series, passes: Callable[[int], bool]) -> dict[int, Any]:
    return {time: read(series, series.points[time]) for time in sorted(series.points) if passes(time)}


def apply_slimit(query: Query, columns: list[Any]) -> list[Any]:
    if query.soffset and columns and query.soffset >= len(columns):
        raise Refused(411)
    columns = columns[query.soffset :]
    return columns if query.slimit is None else columns[: query.slimit]


def rows_of(query: Query, columns: list[Column]) -> list[Row]:
    times = sorted({time for _, _, cells in columns for time in cells}, reverse=query.descending)
    return [[time, *(cells.get(time) for _, _, cells in columns)] for time in times]


def trim_rows(query: Query, rows: list[Row], first: int) -> list[Row]:
    if query.without_null:
        keep = all if query.without_null == "any" else any
        rows = [row for row in rows if keep(cell is not None for cell in row[first:])]
    rows = rows[query.offset :]
    return rows if query.limit is None else rows[: query.limit]


def unaligned_rows(query: Query, columns: list[Column]) -> list[Row]:
    lists = []
    for _, _, cells in columns:
        pairs = [[time, cells[time]] for time in sorted(cells, reverse=query.descending)][query.offset :]
        lists.append(pairs if query.limit is None else pairs[: query.limit])
    header = [cell for name, kind, _ in columns for cell in ("Time:INT64", f"{name}:{kind}")]
    longest = max(map(len, lists), default=0)
    padded = [pairs + [[None, None]] * (longest - len(pairs)) for pairs in lists]
    return [header, *([cell for pair in row for cell in pair] for row in zip(*padded, strict=True))]


# --- aggregations -----------------------------------------------------------------------------------------------------
def check_aggregate(function: str, kind: str) -> None:
    if kind in NUMBERS or function in ("count", "min_time", "max_time", "first_value", "last_value"):
        return
    if not (function == "sum" and kind == "BOOLEAN"):
        raise Refused(411)


def result_type(function: str, kind: str) -> str:
    if function in ("count", "min_time", "max_time"):
        return "INT64"
    return "DOUBLE" if function in ("sum", "avg") else kind


def windows(query: Query) -> list[tuple[int, int, int]]:
    """Return (row time, first timestamp, last timestamp) for each window, in ascending order."""
    group = query.group
    if group is None:
        return [(0, LOWEST, HIGHEST)]
    zone = zone_of(query.zone)
    shift = 1 if group.left_open else 0
    start, end = group.start + shift, group.end + shift
    step = group.step or group.interval
    out = []
    for k in range(1_000_000):
        low = add_months(start, k * step[0], zone, group.unit) + k * step[1]
        if low >= end:
            break
        if step[0]:
            high = add_months(start, k * step[0] + group.interval[0], zone, group.unit) + k * step[1]
        else:
            high = add_months(low, group.interval[0], zone, group.unit)
        high += group.interval[1]
        high = min(high, end)
        out.append((high - 1 if group.left_open else low, low, high - 1))
    return out


def zone_of(text: str) -> tzinfo:
    if text[0] in "+-":
        sign = 1 if text[0] == "+" else -1
        return timezone(sign * timedelta(hours=int(text[1:3]), minutes=int(text[4:6])))
    return ZoneInfo(text)


def add_months(time: int, months: int, zone: tzinfo, unit: str) -> int:
    second, fraction = divmod(time, PER_SECOND[unit])
    local = (EPOCH + timedelta(seconds=second)).astimezone(zone)
    year, month = divmod(local.year * 12 + local.month - 1 + months, 12)
    day = local.day
    while True:
        try:
            moved = local.replace(year=year, month=month + 1, day=day, fold=0)
            break
        except ValueError:
            day -= 1
    return (moved.astimezone(ZoneInfo("UTC")) - EPOCH) // timedelta(seconds=1) * PER_SECOND[unit] + fraction


def aggregate_windows(query: Query, function: str, scans: list[dict[int, Any]]) -> dict[int, Any]:
    """Aggregate the points of all scans into one cell per window."""
    cells = {}
    for shown, low, high in windows(query):
        inside = [sorted((t, v) for t, v in series.items() if low <= t <= high) for series in scans]
        merged = sorted((point for part in inside for point in part), key=lambda point: point[0])
        cells[shown] = aggregate(function, merged)
    return cells


def mean(values: Iterable[Any]) -> float:
    listed = list(values)
    return total(listed) / len(listed)


def total(values: list[Any]) -> float:
    if all(isinstance(value, int) for value in values):
        return float(sum(values))
    if any(not math.isfinite(value) for value in values):
        return float(sum(values))
    return math.fsum(values)


def aggregate(function: str, points: list[tuple[int, Any]]) -> Any:
    values = [value for _, value in points]
    if function == "count":
        return len(points)
    if function == "sum":
        return total(values) if values else 0.0
    if not points:
        return None
    if function == "avg":
        return mean(values)
    if function == "min_time":
        return points[0][0]
    if function == "max_time":
        return points[-1][0]
    if function == "first_value":
        return values[0]
    if function == "last_value":
        newest = [value for time, value in points if time == points[-1][0]]
        return newest[0]
    if function == "min_value":
        return min(values, key=sort_key)
    if function == "max_value":
        return max(values, key=sort_key)
    if any(isinstance(value, float) and math.isnan(value) for value in values):
        return math.nan
    return max(values, key=lambda value: (abs(value), value))


# --- functions of series ----------------------------------------------------------------------------------------------
def half_even(value: float) -> float:
    return float(round(value)) if math.isfinite(value) else value


CELLWISE: dict[str, Callable[[float], float]] = {
    "sin": math.sin,
    "cos": math.cos,
    "tan": math.tan,
    "asin": math.asin,
    "acos": math.acos,
    "atan": math.atan,
    "degrees": math.degrees,
    "radians": math.radians,
    "sqrt": math.sqrt,
    "sign": lambda value: value if math.isnan(value) else float((value > 0) - (value < 0)),
    "ceil": lambda value: float(math.ceil(value)),
    "floor": lambda value: float(math.floor(value)),
    "round": half_even,
    "exp": math.exp,
    "ln": math.log,
    "log10": math.log10,
}


def cellwise(function: str, value: float) -> float:
    if function in ("ln", "log10") and value == 0:
        return -math.inf
    try:
        return CELLWISE[function](value)
    except ValueError:
        return math.nan
    except OverflowError:
        return math.inf


def wrap_to_type(value: Any, kind: str) -> Any:
    """Apply the integer overflow or float32 rounding of a data type to a value."""
    if kind in ("INT32", "INT64"):
        bits = 32 if kind == "INT32" else 64
        return (value + (1 << bits - 1)) % (1 << bits) - (1 << bits - 1)
    return float32(value) if kind == "FLOAT" else value


def udtf(item: Item, series: Series, cells: dict[int, Any]) -> Column:
    name = item.shown(series.path)
    function = item.function
    if function is None:
        return name, series.kind, cells
    attributes = dict(item.attributes)
    if function in ("string_contains", "string_matches"):
        if series.kind != "TEXT":
            raise Refused(411)
        if function == "string_contains":
            return name, "BOOLEAN", {t: attributes["s"] in v for t, v in cells.items()}
        return name, "BOOLEAN", {t: re.fullmatch(attributes["regex"], v) is not None for t, v in cells.items()}
    if function == "time_difference":
        return name, "INT64", {after: after - before for before, after in pairwise(cells)}
    if function in ("top_k", "bottom_k"):
        if series.kind == "BOOLEAN":
            raise Refused(411)
        k = int(attributes["k"])
        best = sorted(cells, key=lambda time: (sort_key(cells[time]), -time if function == "top_k" else time))
        kept = sorted(best[-k:] if function == "top_k" else best[:k])
        return name, series.kind, {time: cells[time] for time in kept}
    if series.kind not in NUMBERS:
        raise Refused(411)
    if function == "abs":
        return name, series.kind, {t: wrap_to_type(abs(v), series.kind) for t, v in cells.items()}
    if function in CELLWISE:
        return name, "DOUBLE", {t: cellwise(function, float(v)) for t, v in cells.items()}
    out = {}
    for before, after in pairwise(cells):
        change = wrap_to_type(cells[after] - cells[before], series.kind)
        if function.endswith("derivative"):
            change = float(change) / float(after - before)
        out[after] = wrap_to_type(abs(change), "DOUBLE" if function.endswith("derivative") else series.kind) \
            if function.startswith("non_negative") else change  # fmt: skip
    return name, "DOUBLE" if function.endswith("derivative") else series.kind, out
