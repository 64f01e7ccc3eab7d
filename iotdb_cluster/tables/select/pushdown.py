"""Moves conditions and limits into the scans of a query, and drops the columns that it does not use."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace

from sqlglot import exp

from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.select.constants import literal_of
from iotdb_cluster.tables.select.expressions import COMPARISONS
from iotdb_cluster.tables.select.fragment_sql import fragment_of
from iotdb_cluster.tables.select.operators import narrow_bounds
from iotdb_cluster.tables.select.parser import Conversion, Operator
from iotdb_cluster.tables.select.plans import DevicePredicate, RowPredicate, ScanPlan, TimeLimit, TopRows
from iotdb_cluster.tables.select.scopes import ColumnOrigin, OrderTerm, Relation, Workspace, order_by
from iotdb_cluster.tables.select.types import SQL_TYPES
from iotdb_cluster.tables.select.values import SqlValue, is_volatile, names_in, substitute

ROWS_EACH_MAX = 100_000  # a larger LIMIT is not applied to each device
TOP_ROWS_MAX = 10_000  # a larger LIMIT is not applied by fragments, which cannot spill
FRAGMENT_CHARS_MAX = 65_536  # limits conditions and aggregates separately; DuckDB parses them for each run
BOUNDED_FIELDS_MAX = 16  # fields with pushed value bounds, per scan

# A pushed condition may run for rows that the rest of the query would never reach; then it must not be able to fail.
_INFALLIBLE = (
    *COMPARISONS,
    exp.ILike,
    *(exp.And, exp.Or, exp.Not, exp.Paren, exp.Column, exp.Identifier, exp.Literal, exp.Null, exp.Boolean),
    *(exp.In, exp.Is, exp.Between, exp.Like, exp.Escape, exp.NullSafeEQ, exp.NullSafeNEQ, exp.Case, exp.If),
)
_INPUT = re.compile(r"\binput[0-9]+\b")


def push_condition(
    node: exp.Expr | None,
    test: SqlValue,
    workspace: Workspace,
    origins: Mapping[str, ColumnOrigin],
    others: Mapping[str, ColumnOrigin] | None = None,
) -> bool:
    """Narrow the scans in `origins` to the rows that can satisfy a condition. `others` only supply time ranges.

    Return whether they then return no other rows.
    """
    facts = test.facts
    for name, (low, high) in facts.ranges.items():
        if name in origins and origins[name].is_time:
            origins[name].scan.narrow(low, high)
    for name, strings in facts.choices.items():
        if name in origins and origins[name].is_label:
            choices, label = origins[name].scan.choices, origins[name].column.name
            choices[label] = choices.get(label, strings) & strings
    for name, pair in facts.bounds.items():
        origin = origins.get(name)
        if origin and origin.column.category is Category.FIELD and len(origin.scan.bounds) < BOUNDED_FIELDS_MAX:
            narrow_bounds(origin.scan.bounds, origin.column.name, *pair)
    for target, source in (facts.equal, facts.equal[::-1]) if facts.equal else ():
        bounded = origins.get(source) or (others or {}).get(source)
        if target in origins and origins[target].is_time and bounded is not None and bounded.is_time:
            origins[target].scan.joined_on_time.append(bounded.scan)
    if _is_implied_by_facts(test, origins):
        return True
    names = dict.fromkeys(names_in(test.sql))
    if node is None or not names.keys() <= origins.keys() or len(scans := {origins[name].scan for name in names}) != 1:
        return False
    if not all(_is_infallible(part, workspace) for part in node.walk()):
        return False
    (scan,), columns = scans, {name: origins[name].column.name for name in names}
    if is_per_device(test.sql, origins):
        scan.device_tests.append(DevicePredicate(test.sql, columns, node))
        return True
    in_scan = {column.name: name for name, column in scan.columns.items()}
    sql = substitute(test.sql, {name: in_scan[column] for name, column in columns.items()})
    return _push_filters(scan, [RowPredicate(sql, node)])


def push_remaining(source: Relation, tests: Sequence[RowPredicate]) -> bool:
    """Push all remaining WHERE conditions into a table's scan if possible, and return whether they were pushed.

    These conditions can fail, so they must stay together: one may exclude the rows on which another fails.
    """
    if source.scan is None or not all(is_local(test.sql, source) for test in tests):
        return False
    return not keeps_whole_devices(source, tests) and _push_filters(source.scan, tests)


def _push_filters(scan: ScanPlan, tests: Sequence[RowPredicate]) -> bool:
    if sum(len(test.sql) for test in (*scan.filters, *tests)) > FRAGMENT_CHARS_MAX:
        return False
    scan.filters += tests
    return True


def _is_infallible(node: exp.Expr, workspace: Workspace) -> bool:
    if (literal := literal_of(node, workspace)) is not None:
        return literal.kind not in ("time", "typed")  # a tag is parsed if it is compared with a time
    if isinstance(node, exp.Anonymous):
        function = workspace.dialect.functions.get(node.name.lower())
        return function is not None and not function.fallible
    if isinstance(node, exp.Any | exp.All | exp.Array):  # a subquery within them is a node of its own
        return True
    if isinstance(node, exp.Neg):
        return literal_of(node.this, workspace) is not None
    if isinstance(node, Operator):
        return "~" in node.args["symbol"] and isinstance(node.expression, exp.Literal)
    if isinstance(node, Conversion):  # of a constant, which is folded
        return workspace.dialect.is_postgres and isinstance(node.this, exp.Literal)
    return type(node) in _INFALLIBLE


def is_per_device(sql: str, origins: Mapping[str, ColumnOrigin]) -> bool:
    """Return whether an expression depends only on tags and attributes."""
    return all(name in origins and origins[name].is_label for name in names_in(sql))


def is_local(sql: str, source: Relation) -> bool:
    """Return whether an expression depends only on the current row of `source`.

    An expression with a subquery does not, because a subquery always has other column names.
    """
    return all(name in source.origins for name in names_in(sql))


def _is_implied_by_facts(test: SqlValue, origins: Mapping[str, ColumnOrigin]) -> bool:
    facts = test.facts
    times = all(name in origins and origins[name].is_time for name in facts.ranges)
    return facts.exact and times and all(name in origins and origins[name].is_label for name in facts.choices)


def keeps_whole_devices(source: Relation, remaining: Sequence[RowPredicate]) -> bool:
    """Return whether a table's conditions keep either all or none of a device's rows in the time range."""
    scan = source.scan
    return scan is not None and not scan.filters and all(is_per_device(test.sql, source.origins) for test in remaining)


def push_limit(
    workspace: Workspace, source: Relation, remaining: Sequence[RowPredicate], order: Sequence[OrderTerm], rows: int
) -> None:
    """Read only the rows that can be among the first `rows` in this order, given the coordinator's conditions."""
    scan, rows = source.scan, max(rows, 1)
    key = next((key for key in order if not is_per_device(key.sql, source.origins)), None)
    if scan is None:
        return
    if key is not None and not (key.sql in source.origins and source.origins[key.sql].is_time):
        clause = order_by([term for term in order if names_in(term.sql)])  # a constant would be read as a position
        is_portable = all(is_local(term.sql, source) and not is_volatile(term.sql) for term in order)
        is_small = rows <= TOP_ROWS_MAX and len(clause) <= FRAGMENT_CHARS_MAX
        if is_portable and is_small and not remaining:
            scan.top = TopRows(clause, rows)
        return
    newest = key is not None and key.descending
    if rows <= ROWS_EACH_MAX and keeps_whole_devices(source, remaining):
        scan.rows_each = -rows if newest else rows
        scan.rows_max = 0 if order or remaining else rows
    if order and key is order[0] and not remaining:
        scan.limit = TimeLimit(rows, newest, workspace.calendar.per_second)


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
        scans.append(replace(scan, columns=columns, fragment=fragment_of(scan, columns, workspace.statement)))
        reached = [scan]
        for other in reached:
            scans[-1].narrow(other.low, other.high)
            reached += [joined for joined in other.joined_on_time if joined not in reached]
    return _INPUT.sub(lambda name: references[name[0]], sql), scans
