"""Checks that a query can be maintained window by window, and derives the columns of its materialized view."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from sqlglot import exp

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.common.zone_rules import rules_digest
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.table_sql.bind.hold.table import is_hold
from iotdb_cluster.table_sql.bind.queries import BoundQuery
from iotdb_cluster.table_sql.bind.scopes import GroupedSelect, Workspace
from iotdb_cluster.table_sql.execute.options import TableQueryOptions
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql
from iotdb_cluster.table_sql.functions.aggregates.readings import COUNTER_AGGREGATES
from iotdb_cluster.table_sql.parse.parser import parse
from iotdb_cluster.table_sql.plan.held_spans import HeldSpans
from iotdb_cluster.table_sql.plan.nodes import AsofJoin, Filter, Join, JoinKind, PlanNode
from iotdb_cluster.table_sql.plan.scans import ScanPlan
from iotdb_cluster.table_sql.planner import translate
from iotdb_cluster.table_sql.views.counters import ViewCounters, view_counters, with_previous_readings
from iotdb_cluster.table_sql.views.held import ViewHold, view_hold
from iotdb_cluster.table_sql.views.joins import JoinedTable, joined_tables
from iotdb_cluster.table_sql.views.partitions import separable_keys
from iotdb_cluster.table_sql.views.windows import RollupWindows
from iotdb_cluster.tables.catalog import TIME_COLUMN, Category, Table, TableColumn
from iotdb_cluster.tables.errors import semantic_error

_JOINS = frozenset(("asof join", *(f"{kind.value.lower()} join" for kind in JoinKind)))  # `joined_tables` checks each
_OPERATIONS_WITHIN_WINDOWS = _JOINS | {"aggregate", "sort", "counter_diff", "window"}
# These read no row of the first table in another window.
_OPERATIONS_ON_OWN_ROWS = _JOINS | {"aggregate", "sort", "window"}
_COUNTER_FUNCTIONS = COUNTER_AGGREGATES | {"counter_diff"}
_OPERATION_NAMES = {"gap fill": "gap filling", "diff": "diff"}


@dataclass(frozen=True, slots=True)
class RollupPlan:
    """The analyzed query of a materialized view.

    `source_columns` has the name and id of each column that it reads. `tag_columns` maps the position of each source
    tag that is a group key to the index of its column in the view. `counters` is set if it has `counter_diff`.
    `zone_rules` identifies the rules of the time zones in which it converts times, and is empty if there are none.

    `key_columns` maps the id of each tag or attribute that is a group key to the index of its column in the view.
    Groups that differ in one of them can be computed separately, so both mappings lack the keys that a window function
    reaches across. If the query `is_window_local`, each window depends on no other rows of `source` than its own.
    """

    source: Table
    source_columns: tuple[tuple[str, int], ...]
    columns: tuple[TableColumn, ...]
    windows: RollupWindows
    tag_columns: Mapping[int, int]
    counters: ViewCounters | None
    zone_rules: str
    warnings: tuple[WarningText, ...]
    key_columns: Mapping[int, int]
    is_window_local: bool
    hold: ViewHold | None
    has_counter_function: bool
    joined: tuple[JoinedTable, ...]
    has_window_function: bool
    omits_rows: bool  # a condition or an inner join can leave out rows of `source`, or groups


def _refusal(construct: str, advice: str = "use it in queries of the view instead") -> CallerError:
    return semantic_error(f"a materialized view is computed window by window, so it cannot have {construct}: {advice}")


def plan_rollup(query: str, times: ParseContext, lookup: Callable[[str | None, str], Table]) -> RollupPlan:
    """Analyze the query of a materialized view. Raises CallerError if it is invalid or cannot be maintained."""
    options = TableQueryOptions(times, pushdown=False, checks_resets=False)
    workspace = options.workspace(options.dialect.split(query))
    bound: list[BoundQuery] = []

    def keep_plan(_: Workspace, plan: BoundQuery) -> BoundQuery:
        bound.append(plan)
        return plan

    translation = translate(workspace, lookup, extension=keep_plan)
    _check_clauses(workspace, translation.operations)
    scan = translation.scans[0]
    _check_first_table(scan.table)
    hold = view_hold(workspace) if len(translation.scans) == 1 else None
    select, window = _time_window(workspace, scan, hold)
    read = dict.fromkeys((*scan.columns.values(), *(hold.columns if hold else ())))
    source_columns = tuple((column.name, column.id) for column in read if column.name)
    columns = tuple(_columns(select, window, [kind for _, kind in translation.columns]))
    aliases = [table.alias_or_name.lower() for table in parse(workspace.statement).find_all(exp.Table, bfs=False)]
    joined = joined_tables(workspace, bound[0], select.bins[window], aliases)
    separable = separable_keys(bound[0].plan, window)
    keys = {
        scan.columns.get(field.value.name): index
        for index, field in enumerate(select.fields)
        if columns[index].category is Category.TAG and field.value.sql in separable
    }
    tag_columns = {position: keys[tag] for position, tag in enumerate(scan.table.tags) if tag in keys}
    counters = None
    if "counter_diff" in translation.operations:
        counters = view_counters(parse(workspace.statement), scan.table)
        # A query that cannot be extended, for example at a size limit, must be refused now.
        translate(options.workspace(workspace.statement), lookup, extension=with_previous_readings)
    regions = translation.regions | hold.regions if hold else translation.regions
    zone_rules = rules_digest(regions) if regions else ""
    key_columns = {label.id: keys[label] for label in (*scan.table.tags, *scan.table.attributes) if label in keys}
    return RollupPlan(
        scan.table,
        source_columns,
        columns,
        RollupWindows(select.bins[window]),
        tag_columns,
        counters,
        zone_rules,
        translation.warnings,
        key_columns,
        hold is None and _OPERATIONS_ON_OWN_ROWS.issuperset(translation.operations),
        hold,
        any(function.name in _COUNTER_FUNCTIONS for function in workspace.functions),
        joined,
        "window" in translation.operations,
        any(map(_omits_rows, bound[0].plan.bottom_up())),
    )


def _check_first_table(table: Table) -> None:
    if table.is_undated:
        raise semantic_error(
            f"'{table.full_name}' has no times, so it cannot be the first table of a materialized view: "
            "select FROM the table with the readings, and JOIN this one"
        )
    if table.is_system:
        raise semantic_error(f"'{table.full_name}' is built in and cannot be the source of a materialized view")


def _time_window(workspace: Workspace, scan: ScanPlan, hold: ViewHold | None) -> tuple[GroupedSelect, Sql]:
    """Return the aggregation and its one key that is a window of a scan's time. Raises CallerError."""
    times_sql = [ColumnRef(name) for name, column in scan.columns.items() if column.category is Category.TIME]
    windows = [
        (select, key.sql)
        for select in workspace.grouped_selects
        for key in select.keys
        if key.type is ClientType.TIMESTAMP and key.sql in select.bins and select.bins[key.sql].source in times_sql
    ]
    if hold is not None:
        windows = [(select, hold.window) for select in workspace.grouped_selects]
    if len(windows) != 1:
        time = sql_name(scan.table.time.name)
        raise semantic_error(
            f"a materialized view must GROUP BY exactly one time window, such as date_bin(1h, {time}) or "
            f"date_trunc('day', {time}, 'Europe/Berlin'). Name it by its position, as in GROUP BY 1: "
            f"GROUP BY {time} means the source's column"
            + (". The window must be one of the first table's time" if len(workspace.scans) > 1 else "")
        )
    return windows[0]


def _omits_rows(node: PlanNode) -> bool:
    return isinstance(node, Filter) or (isinstance(node, Join | AsofJoin) and node.kind is not JoinKind.LEFT)


def _check_clauses(workspace: Workspace, operations: Sequence[str]) -> None:
    """Refuse a query in which a window's rows depend on more than its source rows and the previous readings."""
    tree = parse(workspace.statement)
    if not isinstance(tree, exp.Select) or len(list(tree.find_all(exp.Query))) > 1:
        raise _refusal(
            "a subquery, WITH or a set operation", "make that part a materialized view of its own, and read that"
        )
    source = tree.args.get("from_")
    if source is None or not (isinstance(source.this.this, exp.Identifier) or is_hold(source.this.this)):
        raise semantic_error("a materialized view must select FROM one table or view, to which it can join others")
    has_hold = any(isinstance(scan.form, HeldSpans) for scan in workspace.scans)
    if (has_hold or "counter_diff" in operations) and not _JOINS.union(["window"]).isdisjoint(operations):
        raise _refusal(
            f"{'HOLD' if has_hold else 'counter_diff'} together with a join or a window function",
            "compute it in one view with short windows, such as the energy by quarter hour, and add the rest in a "
            "second view that reads the first",
        )
    if tree.args.get("distinct"):  # with ON, it would pass as a window function
        raise _refusal("DISTINCT")
    if workspace.uses_now:
        raise _refusal("now()", "give the view a TTL to limit its age")
    for operation in operations:
        if operation not in _OPERATIONS_WITHIN_WINDOWS:
            raise _refusal(_OPERATION_NAMES.get(operation, operation.upper()))


def _columns(select: GroupedSelect, window: Sql, types: Sequence[ClientType]) -> Iterator[TableColumn]:
    """Yield the view's columns: the window is its time, the other keys are tags, and the rest are fields."""
    unselected = {key.sql for key in select.keys if not key.sql.is_fixed}
    for position, (field, kind) in enumerate(zip(select.fields, types, strict=True), 1):
        sql = field.value.sql
        category = Category.FIELD if sql not in unselected else Category.TIME if sql == window else Category.TAG
        unselected.discard(sql)
        if field.label is None and category is not Category.TIME:
            raise semantic_error(f"column {position} of the materialized view has no name: add one with AS")
        name = (field.label or TIME_COLUMN).lower()
        if category is Category.TAG and kind not in (ClientType.STRING, ClientType.TEXT):
            raise semantic_error(f"the group key '{name}' becomes a tag of the view: use CAST(... AS STRING)")
        yield TableColumn(name, ClientType.STRING if category is Category.TAG else kind, category)
    if unselected:
        raise semantic_error("the keys of GROUP BY identify the rows of a materialized view: select all of them")
