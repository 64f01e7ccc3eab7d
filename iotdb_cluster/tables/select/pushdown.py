"""Moves conditions, limits and aggregates into the scans of a query, and drops the columns that it does not use."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace

from sqlglot import exp

from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.query.requests import Needs
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.select.calls import Call
from iotdb_cluster.tables.select.constants import literal_of
from iotdb_cluster.tables.select.expressions import COMPARISONS, Aggregate, Findings
from iotdb_cluster.tables.select.functions import extreme_of, function_named
from iotdb_cluster.tables.select.operators import narrow_bounds
from iotdb_cluster.tables.select.picks import Pick
from iotdb_cluster.tables.select.plans import DeviceTest, Partials, ScanPlan
from iotdb_cluster.tables.select.scopes import Ordering, Origin, Relation, Workspace
from iotdb_cluster.tables.select.types import DATE, FLOATS, NUMBERS, SQL_TYPES, TIMESTAMP
from iotdb_cluster.tables.select.values import Value, names_in

ROWS_EACH_MAX = 100_000  # a larger LIMIT is not pushed down
BOUNDED_FIELDS_MAX = 16  # of one scan

# A pushed condition also runs for devices that the rest of the query would never reach, so it must not be able to fail.
_INFALLIBLE = (
    *COMPARISONS,
    *(exp.And, exp.Or, exp.Not, exp.Paren, exp.Column, exp.Identifier, exp.Literal, exp.Null, exp.Boolean),
    *(exp.In, exp.Is, exp.Between, exp.Like, exp.Escape, exp.NullSafeEQ, exp.NullSafeNEQ, exp.Case, exp.If),
)
_INPUT = re.compile(r"\binput[0-9]+\b")


def push_condition(
    node: exp.Expr | None,
    test: Value,
    workspace: Workspace,
    origins: Mapping[str, Origin],
    others: Mapping[str, Origin] | None = None,
) -> None:
    """Narrow the scans in `origins` to the rows that can satisfy a condition. `others` only supply time ranges."""
    facts = test.facts
    for name, (low, high) in facts.ranges.items():
        if name in origins and origins[name].is_time:
            origins[name].scan.narrow(low, high)
    for name, texts in facts.choices.items():
        if name in origins and origins[name].is_label:
            choices, label = origins[name].scan.choices, origins[name].column.name
            choices[label] = choices.get(label, texts) & texts
    for name, pair in facts.bounds.items():
        origin = origins.get(name)
        if origin and origin.column.category is Category.FIELD and len(origin.scan.bounds) < BOUNDED_FIELDS_MAX:
            narrow_bounds(origin.scan.bounds, origin.column.name, *pair)
    for target, source in (facts.equal, facts.equal[::-1]) if facts.equal else ():
        bounded = origins.get(source) or (others or {}).get(source)
        if target in origins and origins[target].is_time and bounded is not None and bounded.is_time:
            origins[target].scan.joined_on_time.append(bounded.scan)
    names = names_in(test.sql)
    if node is not None and names and not facts.exact and is_per_device(test.sql, origins):
        scans = {origins[name].scan for name in names}
        if len(scans) == 1 and all(_is_infallible(part, workspace) for part in node.walk()):
            labels = {name: origins[name].column.name for name in names}
            scans.pop().device_tests.append(DeviceTest(test.sql, labels, node))


def _is_infallible(node: exp.Expr, workspace: Workspace) -> bool:
    if (literal := literal_of(node, workspace)) is not None:
        return literal.kind not in ("time", "typed")  # a tag is parsed if it is compared with a time
    if isinstance(node, exp.Anonymous):
        function = function_named(node.name)
        return function is not None and not function.fallible
    return type(node) in _INFALLIBLE


def is_per_device(sql: str, origins: Mapping[str, Origin]) -> bool:
    """Return whether an expression depends only on tags and attributes."""
    return all(name in origins and origins[name].is_label for name in names_in(sql))


def is_enforced(test: Value, origins: Mapping[str, Origin]) -> bool:
    """Return whether the scans return only rows that satisfy a condition, once it has been pushed."""
    facts = test.facts
    times = all(name in origins and origins[name].is_time for name in facts.ranges)
    return facts.exact and times and all(name in origins and origins[name].is_label for name in facts.choices)


def is_fully_pushed(source: Relation, conditions: Sequence[Value]) -> bool:
    """Return whether the conditions keep either all or none of the rows that a table's scan returns for a device."""
    return source.scan is not None and all(
        is_enforced(test, source.origins) or is_per_device(test.sql, source.origins) for test in conditions
    )


def push_limit(source: Relation, order: Sequence[Ordering], rows: int) -> None:
    """Read only the first or last rows of each device, if no others can be among the first `rows` in this order."""
    key = next((key for key in order if not is_per_device(key.sql, source.origins)), None)
    origin = None if key is None else source.origins.get(key.sql)
    if source.scan is not None and rows <= ROWS_EACH_MAX and (key is None or (origin is not None and origin.is_time)):
        source.scan.rows_each = max(rows, 1) * (-1 if key is not None and key.descending else 1)


def push_aggregates(
    workspace: Workspace, source: Relation, keys: Sequence[Value], findings: Findings
) -> tuple[list[str | Pick], bool] | None:
    """Make the scan return partial aggregates, if they can answer the query.

    Return the SQL that merges them for each of `findings.aggregates`, and whether the rows must still be grouped.
    Tags, attributes and the time column keep their names.
    """
    scan, origins = source.scan, source.origins
    time = next(name for name, origin in origins.items() if origin.is_time)
    windows = [findings.bins.get(key.sql) for key in keys if not is_per_device(key.sql, origins)]
    if scan is None or len(windows) > 1 or any(bins is None or bins.source != time for bins in windows):
        return None
    aggregates = list(findings.aggregates.values())
    by_device = [_ignores_repeats(aggregate, origins) for aggregate in aggregates]
    tags = {name for name, origin in origins.items() if origin.column.category is Category.TAG}
    needs_grouping = not keys or any(by_device) or not tags <= {key.sql for key in keys}
    merger = _Merger(workspace, origins, Partials(time, windows[0] if windows else None), needs_grouping)
    merged = [
        (aggregate.pick or aggregate.sql) if unchanged else merger.merged(aggregate)
        for aggregate, unchanged in zip(aggregates, by_device, strict=True)
    ]
    if None in merged:
        return None
    partials = scan.partials = merger.partials
    only_last = all(column.startswith("last_") for column in partials.columns.values())
    partials.latest = only_last and not windows and scan.high == INT64_MAX
    return list(filter(None, merged)), needs_grouping


def unmerged_columns(
    workspace: Workspace, source: Relation, partials: Partials, aggregate: Aggregate
) -> tuple[str, str | None] | None:
    """Return the scan's column, and any divisor, that give a pushed aggregate's value for a group of one row."""
    merger = _Merger(workspace, source.origins, partials, grouped=False)
    if aggregate.name == "avg":
        total, count = (str(merger.merged(replace(aggregate, name=name))) for name in ("sum", "count"))
        return (total, count) if total in partials.columns else None
    column = merger.merged(aggregate)
    return (column, None) if isinstance(column, str) and column in partials.columns else None


def _ignores_repeats(aggregate: Aggregate, origins: Mapping[str, Origin]) -> bool:
    """Return whether one row of each device gives the same result as all of its rows."""
    is_idempotent = aggregate.call.distinct or aggregate.name in ("min", "max", "approx_count_distinct")
    return is_idempotent and is_per_device(aggregate.sql, origins)


class _Merger:
    """Expresses aggregates over rows as aggregates over partial aggregates."""

    def __init__(self, workspace: Workspace, origins: Mapping[str, Origin], partials: Partials, grouped: bool) -> None:
        self.partials = partials
        self._workspace, self._origins, self._grouped = workspace, origins, grouped
        self._names = {part: name for name, part in partials.columns.items()}

    def merged(self, aggregate: Aggregate) -> str | Pick | None:
        name, call = aggregate.name, aggregate.call
        if call.distinct or call.filter:
            return None
        if name in ("first", "last", "first_by", "last_by"):
            is_by_time = self._category(call.values[-1]) is Category.TIME
            return self._end(name.removesuffix("_by"), call.values[0], call.values[-2], call) if is_by_time else None
        value, category = call.values[0], self._category(call.values[0])
        if name in ("min_by", "max_by") and self._category(call.values[1]) is Category.TIME:
            return self._end("first" if name == "min_by" else "last", value, call.values[1], call)
        if name == "count":
            return self._count(value)
        if name in ("min", "max") and category is Category.TIME:
            return self._merge(name, self._column("first_time" if name == "min" else "last_time"))
        if category is not Category.FIELD or value.type not in (*NUMBERS, TIMESTAMP, DATE):
            return None
        if name in ("min", "max"):
            return self._merge(name, self._column(name, value, Needs.EXTREMES))
        if name == "extreme":
            low, high = (self._merge(side, self._column(side, value, Needs.EXTREMES)) for side in ("min", "max"))
            return extreme_of(low, high, value.type in FLOATS)
        if name in ("sum", "avg"):
            total = self._merge("sum", self._column("sum", value, Needs.SUM))
            return total if name == "sum" else f"{total} / {self._count(value)}"
        return None

    def _count(self, value: Value) -> str | None:
        category = self._category(value)
        if category is Category.FIELD:
            count = self._column("count", value)
        elif category is Category.TIME or value.constant is not None:
            count = self._column("rows")
        elif is_per_device(value.sql, self._origins):
            count = f"CASE WHEN {value.sql} IS NULL THEN 0 ELSE {self._column('rows')} END"
        else:
            return None
        return f"CAST(coalesce(sum({count}), 0) AS BIGINT)" if self._grouped else count

    def _end(self, end: str, value: Value, by: Value, call: Call) -> str | Pick | None:
        """Return `value` in the first or last row in which `by` is not null."""
        if self._category(by) is Category.FIELD:
            time, key = self._column(f"{end}_time", by, Needs.ENDS), self._column(end, by, Needs.ENDS)
        elif self._category(by) is Category.TIME:
            time = key = self._column(f"{end}_time")
        elif is_per_device(by.sql, self._origins):
            time, key = self._column(f"{end}_time"), by.sql
        else:
            return None
        category = self._category(value)
        if value.sql == by.sql:
            result = key
        elif category is Category.TIME:
            result = time
        elif is_per_device(value.sql, self._origins):
            result = value.sql
        elif category is Category.FIELD and self._category(by) is not Category.FIELD:
            its_time, its_value = self._column(f"{end}_time", value, Needs.ENDS), self._column(end, value, Needs.ENDS)
            result = f"CASE WHEN {its_time} = {time} THEN {its_value} END"
        else:
            return None
        if self._grouped:
            return call.pick("min" if end == "first" else "max", result, time, key)
        return result if result == key else f"CASE WHEN {key} IS NOT NULL THEN {result} END"

    def _category(self, value: Value) -> Category | None:
        origin = self._origins.get(value.sql)
        return None if origin is None else origin.column.category

    def _merge(self, function: str, sql: str) -> str:
        return f"{function}({sql})" if self._grouped else sql

    def _column(self, part: str, of: Value | None = None, needs: Needs = Needs.COUNT) -> str:
        """Return the name in the SQL of a column of the scan."""
        if of is not None:
            fields, field = self.partials.fields, self._origins[of.sql].column.name
            fields[field] = fields.get(field, needs) | needs
            part = f"{part}_{list(fields).index(field)}"
        if part not in self._names:
            self._names[part] = self._workspace.new_column(None).sql
            self.partials.columns[self._names[part]] = part
        return self._names[part]


def finish_scans(workspace: Workspace, sql: str) -> tuple[str, list[ScanPlan]]:
    """Return the final SQL and the scans that it mentions, each with only the columns that the result depends on."""
    mentioned, inputs = Counter(names_in(sql)), set(_INPUT.findall(sql))
    uses = mentioned.copy()
    for name, definition in reversed(workspace.definitions.items()) if workspace.pushdown else ():
        if uses[name] == 1:  # only where it is defined
            uses.subtract(names_in(definition))
    scans, references = [], {}
    for scan in (scan for scan in workspace.scans if scan.name in inputs):
        # DuckDB drops the expressions over unused columns, but it must be able to resolve their names.
        unused = [
            f"CAST(NULL AS {SQL_TYPES[column.type]}) AS {name}"
            for name, column in scan.columns.items()
            if mentioned[name] and not uses[name]
        ]
        columns = {name: column for name, column in scan.columns.items() if uses[name]}
        references[scan.name] = f"(SELECT *, {', '.join(unused)} FROM {scan.name})" if unused else scan.name
        scans.append(replace(scan, columns=columns))
        reached = [scan]
        for other in reached:
            scans[-1].narrow(other.low, other.high)
            reached += [joined for joined in other.joined_on_time if joined not in reached]
    return _INPUT.sub(lambda name: references[name[0]], sql), scans
