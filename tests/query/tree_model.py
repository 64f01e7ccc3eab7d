"""A reference implementation of the 1.0+ tree dialect's SELECT with plain loops, independent of the server's code.

The semantics were checked against IoTDB 2.0.1. Each expression has its SQL text and a function that evaluates it on a
row. A result is a list of lines in the transcript format.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import groupby, pairwise
from operator import itemgetter
from typing import Any

from tests.query.model import NUMBERS, GroupBy, Series, aggregate, float32, like, windows

Row = dict[str, Any]  # the time, and cells by series or aggregation; a missing key is null


@dataclass(frozen=True)
class Node:
    """An expression. In its text, `@` marks where a column name includes the device path."""

    text: str
    kind: str
    value: Callable[[Row], Any]
    reads: frozenset[str] = frozenset()
    calls: tuple[Call, ...] = ()
    judge: Callable[[frozenset[str], bool], bool] | None = None
    prune: Callable[[frozenset[str], bool], frozenset[str] | None] | None = None

    @property
    def sql(self) -> str:
        return self.text.replace("@", "")

    def never(self, has: frozenset[str], outcome: bool) -> bool:
        """Return whether the expression can never equal `outcome` on a device with only the series in `has`."""
        return not self.reads <= has if self.judge is None else self.judge(has, outcome)

    def needs(self, has: frozenset[str], outcome: bool) -> frozenset[str] | None:
        """Return the series outside the branches that missing series decide; None if the outcome is certain."""
        if self.never(has, outcome):
            return frozenset()
        return self.reads if self.prune is None else self.prune(has, outcome)


@dataclass(frozen=True)
class Call:
    """A call of an aggregate function. `more` is its second argument."""

    sql: str
    function: str
    argument: Node
    more: Any = None


def compose(text: str, kind: str, parts: list[Node], value: Callable[[Row], Any], judge: Any = None) -> Node:
    reads = frozenset(name for part in parts for name in part.reads)
    return Node(text, kind, value, reads, tuple(call for part in parts for call in part.calls), judge)


def strict(text: str, kind: str, parts: list[Node], compute: Callable[..., Any]) -> Node:
    """Build an expression that is null if any operand is null."""

    def value(row: Row) -> Any:
        cells = [part.value(row) for part in parts]
        return None if any(cell is None for cell in cells) else compute(*cells)

    return compose(text, kind, parts, value)


# --- expressions ------------------------------------------------------------------------------------------------------
TIME = Node("time", "INT64", lambda row: row["time"])


def series(name: str, kind: str) -> Node:
    return Node(f"@{name}", kind, lambda row: row.get(name), frozenset([name]))


def constant(value: Any) -> Node:
    if isinstance(value, str):
        return Node(f"'{value}'", "TEXT", lambda _: value)
    return Node(str(value).lower(), "BOOLEAN" if isinstance(value, bool) else "DOUBLE", lambda _: value)


def arithmetic(op: str, a: Node, b: Node) -> Node:
    compute = {
        "+": lambda x, y: float(x) + y,
        "-": lambda x, y: float(x) - y,
        "*": lambda x, y: float(x) * y,
        "/": lambda x, y: float(x) / y,
        "%": lambda x, y: math.fmod(x, y),
    }[op]
    return strict(f"({a.text} {op} {b.text})", "DOUBLE", [a, b], compute)


def minus(a: Node) -> Node:
    return strict(f"(-{a.text})", a.kind, [a], lambda x: -x)


def compare(op: str, a: Node, b: Node) -> Node:
    compute = {
        "=": lambda x, y: x == y, "!=": lambda x, y: x != y, "<": lambda x, y: x < y,
        "<=": lambda x, y: x <= y, ">": lambda x, y: x > y, ">=": lambda x, y: x >= y,
    }[op]  # fmt: skip
    return strict(f"{a.text} {op} {b.text}", "BOOLEAN", [a, b], compute)


def logical(word: str, a: Node, b: Node) -> Node:
    """Build an AND or OR expression with three-valued logic."""
    decisive = word == "OR"

    def value(row: Row) -> Any:
        cells = [a.value(row), b.value(row)]
        return decisive if decisive in cells else None if None in cells else not decisive

    def judge(has: frozenset[str], outcome: bool) -> bool:
        return (all if outcome == decisive else any)(part.never(has, outcome) for part in (a, b))

    def prune(has: frozenset[str], outcome: bool) -> frozenset[str] | None:
        sides = [part.needs(has, outcome) for part in (a, b)]
        if (any if outcome == decisive else all)(side is None for side in sides):
            return None
        return frozenset().union(*filter(None, sides))

    return replace(compose(f"({a.text} {word} {b.text})", "BOOLEAN", [a, b], value, judge), prune=prune)


def negation(a: Node) -> Node:
    def value(row: Row) -> Any:
        cell = a.value(row)
        return None if cell is None else not cell

    node = compose(f"NOT ({a.text})", "BOOLEAN", [a], value, lambda has, outcome: a.never(has, not outcome))
    return replace(node, prune=lambda has, outcome: a.needs(has, not outcome))


def between(a: Node, low: Any, high: Any, negated: bool) -> Node:
    text = f"({a.text} {'NOT ' if negated else ''}BETWEEN {low} AND {high})"
    return strict(text, "BOOLEAN", [a], lambda x: (low <= x <= high) != negated)


def member(a: Node, values: list[Any], negated: bool) -> Node:
    listed = ", ".join(constant(value).text for value in values)
    text = f"{a.text} {'NOT ' if negated else ''}IN ({listed})"
    return strict(text, "BOOLEAN", [a], lambda x: (x in values) != negated)


def matches(a: Node, word: str, pattern: str) -> Node:
    expression = re.compile(like(pattern) if word == "LIKE" else pattern, re.DOTALL)
    return strict(f"{a.text} {word} '{pattern}'", "BOOLEAN", [a], lambda x: expression.search(x) is not None)


def is_null(a: Node, negated: bool) -> Node:
    text = f"{a.text} IS {'NOT ' if negated else ''}NULL"
    node = compose(
        text, "BOOLEAN", [a], lambda row: (a.value(row) is None) != negated,
        lambda has, outcome: not a.reads <= has and outcome == negated,
    )  # fmt: skip
    return replace(node, prune=lambda has, _: a.reads if a.reads <= has else None)


def case(when: Node, then: Node, otherwise: Node | None) -> Node:
    text = f"CASE WHEN {when.text} THEN {then.text}{'' if otherwise is None else f' ELSE {otherwise.text}'} END"
    parts = [when, then, *([otherwise] if otherwise else [])]
    kind = "DOUBLE" if then.kind in NUMBERS else then.kind

    def value(row: Row) -> Any:
        chosen = then if when.value(row) is True else otherwise
        return None if chosen is None else chosen.value(row)

    return compose(text, kind, parts, value)


def numeric_function(name: str, a: Node) -> Node:
    """Build a call of a numeric function with one argument."""
    compute: Callable[[Any], Any] = {
        "ABS": abs, "CEIL": math.ceil, "FLOOR": math.floor, "SIGN": lambda x: (x > 0) - (x < 0),
    }[name]  # fmt: skip
    return strict(f"{name}({a.text})", a.kind if name == "ABS" else "DOUBLE", [a], compute)


def cast(a: Node, kind: str) -> Node:
    def value(cell: Any) -> Any:
        if kind == "TEXT":
            return str(cell).lower() if a.kind == "BOOLEAN" else str(cell)
        if kind == "BOOLEAN":
            return cell != 0
        if kind in ("INT32", "INT64"):
            return math.floor(cell + 0.5) if isinstance(cell, float) else int(cell)
        return float(cell)

    return strict(f"CAST({a.text} AS {kind})", kind, [a], value)


# --- aggregations -----------------------------------------------------------------------------------------------------
NUMERIC_AGGREGATES = ("sum", "avg", "extreme", "min_value", "max_value", "stddev", "stddev_pop", "variance", "var_pop")
GENERIC_AGGREGATES = ("count", "min_time", "max_time", "first_value", "last_value", "time_duration")
COUNTS = ("count", "count_if", "min_time", "max_time", "time_duration")


def aggregation(function: str, argument: Node, more: Any = None) -> Node:
    second = "" if more is None else f", {more.text if isinstance(more, Node) else more}"
    call = Call(f"{function}({argument.sql}{second.replace('@', '')})", function, argument, more)
    as_double = function in ("sum", "avg") or function.startswith(("std", "var"))
    kind = "INT64" if function in COUNTS else "DOUBLE" if as_double else argument.kind
    reads = argument.reads | (more.reads if isinstance(more, Node) else frozenset())
    return Node(f"{function}({argument.text}{second})", kind, lambda row: row[call.sql], reads, (call,))


def fold(call: Call, rows: list[Row]) -> Any:
    """Compute an aggregate over rows that are sorted by time."""
    points = [(row["time"], cell) for row in rows if (cell := call.argument.value(row)) is not None]
    if call.function == "count_if":
        return sum(held and len(list(run)) >= call.more for held, run in groupby(cell for _, cell in points))
    if call.function in ("max_by", "min_by"):
        keyed = [(cell, row) for row in rows if (cell := call.more.value(row)) is not None]
        choose = max if call.function == "max_by" else min
        return call.argument.value(choose(keyed, key=lambda pair: pair[0])[1]) if keyed else None
    if not points:
        return 0 if call.function == "count" else None
    if call.function == "time_duration":
        return points[-1][0] - points[0][0]
    if call.function.startswith(("std", "var")):
        free = 0 if call.function.endswith("_pop") else 1
        if len(points) <= free:
            return None
        mean = math.fsum(cell for _, cell in points) / len(points)
        variance = math.fsum((cell - mean) ** 2 for _, cell in points) / (len(points) - free)
        return math.sqrt(variance) if call.function.startswith("std") else variance
    return aggregate(call.function, points)


# --- groups of rows ---------------------------------------------------------------------------------------------------
Group = tuple[int, int, list[Row]]  # the time that is shown, the last instant, the rows


@dataclass(frozen=True)
class ByTime:
    group: GroupBy
    zone: str = "UTC"

    @property
    def sql(self) -> str:
        return f"({self.group.sql})"

    reads: frozenset[str] = frozenset()

    def groups(self, rows: list[Row], from_newest: bool) -> list[Group]:
        del from_newest
        return [(shown, high, [row for row in rows if low <= row["time"] <= high]) for shown, low, high in self.windows]

    @cached_property
    def windows(self) -> list[tuple[int, int, int]]:
        return windows(self)  # type: ignore[arg-type]  # has what it needs of a query


def slides(grouping: ByTime | ByRows) -> bool:
    """Return whether a grouping has overlapping time windows."""
    group = grouping.group if isinstance(grouping, ByTime) else None
    return group is not None and group.step is not None and group.step[1] < group.interval[1]


def needs_disjoint_windows(node: Node) -> bool:
    """Return whether an expression has an aggregate that overlapping windows do not support."""
    return any(call.function in ("time_duration", "count_if") for call in node.calls)


@dataclass(frozen=True)
class ByRows:
    """A grouping by VARIATION, SESSION, CONDITION or COUNT. A row joins the current group if `belongs(group, row)`."""

    sql: str
    key: Node | None
    belongs: Callable[[list[Row], Row], bool]
    keeps: Callable[[list[Row]], bool] = lambda _: True

    @property
    def reads(self) -> frozenset[str]:
        return frozenset() if self.key is None else self.key.reads

    def groups(self, rows: list[Row], from_newest: bool) -> list[Group]:
        grouped: list[list[Row]] = []
        for row in reversed(rows) if from_newest else rows:
            if self.key is not None and self.key.value(row) is None:
                continue
            if grouped and self.belongs(grouped[-1], row):
                grouped[-1].append(row)
            else:
                grouped.append([row])
        kept = [group[::-1] if from_newest else group for group in grouped if self.keeps(group)]
        return [(group[0]["time"], group[-1]["time"], group) for group in (kept[::-1] if from_newest else kept)]


def by_variation(key: Node, delta: float) -> ByRows:
    def belongs(group: list[Row], row: Row) -> bool:
        first, cell = key.value(group[0]), key.value(row)
        return bool(abs(cell - first) <= delta if key.kind in NUMBERS else cell == first)

    more = f", {delta}" if key.kind in NUMBERS else ""
    return ByRows(f"VARIATION({key.sql}{more})", key, belongs)


def by_session(gap: int, unit: str) -> ByRows:
    return ByRows(f"SESSION({gap}{unit})", None, lambda group, row: abs(row["time"] - group[-1]["time"]) <= gap)


def by_condition(key: Node, least: int) -> ByRows:
    return ByRows(
        f"CONDITION({key.sql}, KEEP>={least})",
        key,
        lambda group, row: key.value(group[-1]) == key.value(row),
        lambda group: key.value(group[0]) is True and len(group) >= least,
    )


def by_count(key: Node, size: int) -> ByRows:
    return ByRows(
        f"COUNT({key.sql}, {size})", key, lambda group, _: len(group) < size, lambda group: len(group) == size
    )


# --- queries ----------------------------------------------------------------------------------------------------------
@dataclass
class Item:
    node: Node
    alias: str | None = None

    @property
    def sql(self) -> str:
        return self.node.sql + (f" AS {self.alias}" if self.alias else "")

    def shown(self, device: str | None) -> str:
        return self.alias or self.node.text.replace("@", "" if device is None else f"{device}.")


@dataclass
class Fill:
    """A FILL clause: a constant `value`, linear interpolation, or else the previous value at most `bound` away."""

    value: Any = None
    bound: int | None = None
    unit: str = "ms"
    linear: bool = False

    @property
    def sql(self) -> str:
        if self.value is not None:
            return constant(self.value).text
        if self.linear:
            return "LINEAR"
        return "PREVIOUS" + ("" if self.bound is None else f", {self.bound}{self.unit}")


@dataclass
class Query:
    """A SELECT statement. `order` has (key, descending) pairs; a key is an expression, "TIME" or "DEVICE"."""

    source: str  # FROM
    items: list[Item]
    where: Node | None = None
    grouping: ByTime | ByRows | None = None
    ends: bool = False  # __endTime is shown
    having: Node | None = None
    fill: Fill | None = None
    order: list[tuple[Node | str, bool]] = field(default_factory=list)
    limit: int | None = None
    offset: int = 0
    by_device: bool = False

    @property
    def sql(self) -> str:
        text = f"SELECT {'__endTime, ' if self.ends else ''}{', '.join(item.sql for item in self.items)}"
        text += f" FROM {self.source}"
        text += "" if self.where is None else f" WHERE {self.where.sql}"
        text += "" if self.grouping is None else f" GROUP BY {self.grouping.sql}"
        text += "" if self.having is None else f" HAVING {self.having.sql}"
        text += "" if self.fill is None else f" FILL({self.fill.sql})"
        if self.order:
            keys = [
                (key if isinstance(key, str) else key.sql, " DESC" if descending else "")
                for key, descending in self.order
            ]
            text += f" ORDER BY {', '.join(key + descending for key, descending in keys)}"
        text += "" if self.limit is None else f" LIMIT {self.limit}" + (f" OFFSET {self.offset}" if self.offset else "")
        return text + (" ALIGN BY DEVICE" if self.by_device else "")

    @property
    def aggregated(self) -> bool:
        return any(item.node.calls for item in self.items)

    @property
    def nodes(self) -> list[Node]:
        """The expressions of the SELECT, ORDER BY and HAVING clauses."""
        keys = [key for key, _ in self.order if isinstance(key, Node)]
        return [*(item.node for item in self.items), *keys, *([] if self.having is None else [self.having])]


class Tree:
    """A set of series in memory that can evaluate queries."""

    def __init__(self) -> None:
        self.series: dict[str, Series] = {}
        self.tags: dict[str, str] = {}  # series path -> value of the tag k

    def put(self, path: str, time: int, value: Any) -> None:
        stored = self.series[path]
        stored.points[time] = float32(value) if stored.kind == "FLOAT" else value

    def devices(self, source: str) -> dict[str, dict[str, Series]]:
        """Return the series, by device and measurement, for a FROM path that is a device or ends with `.**`."""
        grouped: dict[str, dict[str, Series]] = {}
        for path in sorted(self.series):
            stored = self.series[path]
            if stored.device == source or (source.endswith(".**") and path.startswith(source[:-2])):
                grouped.setdefault(stored.device, {})[stored.name] = stored
        return dict(sorted(grouped.items()))

    def evaluate(self, query: Query) -> list[str]:
        devices = self.devices(query.source)
        if query.by_device:
            return self.by_device(query, devices)
        ((device, own),) = devices.items()
        return side_by_side(query, device, own)

    def wide(self, query: Query, expression: Callable[[str, str], Node]) -> list[str]:
        """Evaluate a query with one column per series of all devices. `expression(path, type)` builds each column."""
        own = {stored.path: stored for device in self.devices(query.source).values() for stored in device.values()}
        names = [item.node.sql.rpartition("(")[2].rstrip(")") for item in query.items]
        items = [Item(expression(path, own[path].kind)) for name in names for path in own if path.endswith(f".{name}")]
        return side_by_side(replace(query, items=items), None, own) if items else ["Time:INT64"]

    def by_device(self, query: Query, devices: dict[str, dict[str, Series]]) -> list[str]:
        rows, had = [], set()
        for device, own in devices.items():
            present = [item for item in query.items if item.node.reads <= own.keys()]
            had |= {id(item) for item in present}
            if present and not lacks(query.where, own):
                rows += [{**row, "device": device, "own": own} for row in rows_of(query, own)]
        items = [item for item in query.items if id(item) in had]
        table = build_table(query, rows, [Node("", "TEXT", lambda row: row["device"]), *(item.node for item in items)])
        header = ["Device:TEXT", *(f"{item.shown(None)}:{item.node.kind}" for item in items)]
        if query.aggregated and query.grouping is None:
            return lines_of(header, [row[1:] for row in table])
        return lines_of(["Time:INT64", *header], table) if items else ["Time:INT64"]


def side_by_side(query: Query, device: str | None, own: dict[str, Series]) -> list[str]:
    header = [f"{item.shown(device)}:{item.node.kind}" for item in query.items]
    table = build_table(query, rows_of(query, own), [item.node for item in query.items])
    if query.ends:
        header.insert(0, "__endTime:INT64")
    if query.aggregated and query.grouping is None:
        return lines_of(header, [row[1:] for row in table])
    return lines_of(["Time:INT64", *header], table)


def lacks(where: Node | None, own: dict[str, Series]) -> bool:
    """Return whether a device lacks series without which the WHERE clause can never be true."""
    return where is not None and where.never(frozenset(own), True)


def rows_of(query: Query, own: dict[str, Series]) -> list[Row]:
    """Return the rows of one device after WHERE, aggregation and HAVING."""
    nodes = [node for node in query.nodes if node.reads <= own.keys()]
    names = {name for node in nodes for name in node.reads}
    names |= (query.where and query.where.needs(frozenset(own), True)) or frozenset()
    names |= query.grouping.reads if query.grouping else frozenset()
    names &= own.keys()
    times = sorted({time for name in names for time in own[name].points})
    by_time: dict[int, Row] = {time: {"time": time} for time in times}
    for name in names:
        for time, cell in own[name].points.items():
            by_time[time][name] = cell
    rows = [row for row in by_time.values() if query.where is None or query.where.value(row) is True]
    if not query.aggregated:
        return rows
    from_newest = ("TIME", True) in query.order
    groups = [(0, 0, rows)] if query.grouping is None else query.grouping.groups(rows, from_newest)
    calls = [call for node in nodes for call in node.calls]
    aggregated = [{"time": shown, "end": end, **{c.sql: fold(c, part) for c in calls}} for shown, end, part in groups]
    return [row for row in aggregated if query.having is None or query.having.value(row) is True]


def build_table(query: Query, rows: list[Row], nodes: list[Node]) -> list[list[Any]]:
    """Build the result table from rows, applying ORDER BY, FILL, OFFSET and LIMIT."""
    for key, descending in reversed(query.order):
        if isinstance(key, str):
            rows = sorted(rows, key=itemgetter(key.lower()), reverse=descending)
        else:
            non_null = [row for row in rows if key.value(row) is not None]
            rows = sorted(non_null, key=key.value, reverse=descending) + [row for row in rows if key.value(row) is None]
    own = [row.get("own") for row in rows]
    table = []
    for row, has in zip(rows, own, strict=True):
        cells = [None if has is not None and not node.reads <= has.keys() else node.value(row) for node in nodes]
        table.append([row["time"], *([row["end"]] if query.ends else []), *cells])
    if query.fill is not None:
        kinds = ["INT64", *(["INT64"] if query.ends else []), *(node.kind for node in nodes)]
        for device in {row.get("device") for row in rows}:
            fill(
                query.fill,
                kinds,
                [cells for cells, row in zip(table, rows, strict=True) if row.get("device") == device],
            )
    table = table[query.offset :]
    return table if query.limit is None else table[: query.limit]


def fill(how: Fill, kinds: list[str], table: list[list[Any]]) -> None:
    for index, kind in enumerate(kinds):
        if how.linear:
            interpolate(table, index, kind)
            continue
        previous: tuple[int, Any] | None = None
        for row in table:
            if row[index] is not None:
                previous = (row[0], row[index])
            elif how.value is not None:
                row[index] = fill_constant(how.value, kind)
            elif previous is not None and (how.bound is None or abs(row[0] - previous[0]) <= how.bound):
                row[index] = previous[1]


def interpolate(table: list[list[Any]], index: int, kind: str) -> None:
    """Fill the nulls of one column by linear interpolation."""
    present = [number for number, row in enumerate(table) if row[index] is not None]
    for low, high in pairwise(present) if kind in ("FLOAT", "DOUBLE") else ():
        (t0, v0), (t1, v1) = (table[low][0], table[low][index]), (table[high][0], table[high][index])
        for row in table[low + 1 : high]:
            row[index] = v0 + (v1 - v0) * (row[0] - t0) / (t1 - t0)


def fill_constant(value: Any, kind: str) -> Any:
    """Convert a FILL constant to a column's type, or return None if it does not fit."""
    if kind == "TEXT":
        return value if isinstance(value, str) else str(value).lower()
    if isinstance(value, bool) or kind == "BOOLEAN":
        return value if isinstance(value, bool) and kind == "BOOLEAN" else None
    if isinstance(value, str) or (isinstance(value, float) and kind in ("INT32", "INT64")):
        return None
    return value


# --- other forms ------------------------------------------------------------------------------------------------------
def last(
    tree: Tree, source: str, names: list[str], after: int | None, descending: bool | None
) -> tuple[str, list[str]]:
    """Return a SELECT LAST statement and its result. `descending` is the order by series, or None for no order."""
    text = f"SELECT LAST {', '.join(names)} FROM {source}" + ("" if after is None else f" WHERE time >= {after}")
    text += "" if descending is None else f" ORDER BY TIMESERIES{' DESC' if descending else ''}"
    rows = []
    for device, own in tree.devices(source).items():
        for name in dict.fromkeys(names):
            time = max(own[name].points, default=None) if name in own else None
            if time is not None and (after is None or time >= after):
                cell = own[name].points[time]
                shown = cell if isinstance(cell, str) else str(cell).lower()
                rows.append([time, f"{device}.{name}", shown, own[name].kind])
    if descending is not None:
        rows.sort(key=lambda row: row[1], reverse=descending)
    return text, lines_of(["Time:INT64", "Timeseries:TEXT", "Value:TEXT", "DataType:TEXT"], rows)


def grouped_query(tree: Tree, source: str, calls: list[tuple[str, str]], level: int | None) -> tuple[str, list[str]]:
    """Return a statement with GROUP BY LEVEL or TAGS(k) and its result. `calls` are (function, measurement) pairs."""
    text = f"SELECT {', '.join(f'{function}({name})' for function, name in calls)} FROM {source}"
    text += " GROUP BY TAGS(k)" if level is None else f" GROUP BY LEVEL = {level}"
    cells: dict[str, dict[str, Any]] = {}  # by label, or "" for levels; then by column
    for index, (function, name) in enumerate(calls):
        parts: dict[tuple[str, str], list[Series]] = {}
        for device, own in tree.devices(source).items():
            if name in own:
                nodes = [node if depth in (0, level) else "*" for depth, node in enumerate(device.split("."))]
                label = tree.tags.get(own[name].path, "NULL") if level is None else ""
                shown = name if level is None else ".".join([*nodes, name])
                parts.setdefault((label, shown), []).append(own[name])
        for (label, shown), members in parts.items():
            node = aggregation(function, series(name, members[0].kind))
            points = sorted(
                ((time, cell) for stored in members for time, cell in stored.points.items()), key=lambda point: point[0]
            )
            rows = [{"time": time, name: cell} for time, cell in points]
            column = f"{index} {function}({shown}):{node.kind}"
            cells.setdefault(label, {})[column] = fold(node.calls[0], rows)
    columns = sorted({column for own_cells in cells.values() for column in own_cells}, key=lambda c: int(c.split()[0]))
    header = [column.split(" ", 1)[1] for column in columns]
    rows_out = [[label, *(own_cells.get(column) for column in columns)] for label, own_cells in cells.items()]
    if level is None:
        return text, lines_of(["k:TEXT", *header] if cells else ["Time:INT64"], rows_out)
    return text, lines_of(header if cells else ["Time:INT64"], [row[1:] for row in rows_out])


def lines_of(header: list[str], table: list[list[Any]]) -> list[str]:
    kinds = [cell.rpartition(":")[2] for cell in header]
    return [" | ".join(header), *(" | ".join(map(cell_of, kinds, row)) for row in table)]


def cell_of(kind: str, value: Any) -> str:
    if value is None:
        return "null"
    if kind == "TEXT":
        return json.dumps(value, ensure_ascii=False)
    if kind == "BOOLEAN":
        return str(value).lower()
    return repr(float(value)) if kind in ("FLOAT", "DOUBLE") else str(int(value))
