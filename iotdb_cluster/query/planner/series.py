"""Plans a SELECT series by series. ALIGN BY DEVICE is in `devices`, LAST in `last`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TypeAlias

from msgspec import structs

from iotdb_cluster.common.columns import Column, DataType, RowBatch
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, MATCHED_SERIES_CACHED_MAX
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.expressions.compiler import (
    LONG_NAME_CHARS,
    SUBSTITUTES_MAX,
    Compiler,
    Find,
    Merge,
    Named,
    input_paths,
)
from iotdb_cluster.query.expressions.values import (
    BLOB,
    BOOLEAN,
    EXECUTE_ERROR,
    INT64,
    Kind,
    Leaf,
    Value,
    refuse,
)
from iotdb_cluster.query.functions.aggregates import AggregateCall
from iotdb_cluster.query.operators.basic import Limit, LimitEach, Operator, Pick, Stage, WithoutNull
from iotdb_cluster.query.operators.fill import Reread, filled, reread_all
from iotdb_cluster.query.operators.output import Calculate
from iotdb_cluster.query.operators.row_groups import GroupRows, rule_of
from iotdb_cluster.query.operators.sorting import Sort, SortKey
from iotdb_cluster.query.operators.sources import Condition, leaf_rows
from iotdb_cluster.query.operators.stored_fill import FillPoint, FillWindows
from iotdb_cluster.query.operators.window_aggregation import WindowRows
from iotdb_cluster.query.plan import Header, Plan, QueryContext, header_of, in_memory
from iotdb_cluster.query.planner.conditions import (
    all_of,
    check_boolean,
    condition_of,
    condition_source,
    is_pushable_condition,
)
from iotdb_cluster.query.planner.plain import END_TIME, is_aggregation, plain_of
from iotdb_cluster.query.planner.select_list import (
    COLUMN_BYTES,
    ResultColumn,
    ambiguous_alias,
    compiler_for,
    level_name,
    lists_series,
    series_columns,
    sliced,
)
from iotdb_cluster.query.requests import MatchSeries, SeriesInfo, Steps
from iotdb_cluster.query.windows import WholeWindow, windows_of
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.schema import join_path, split_path
from iotdb_cluster.sql.ast.expressions import (
    Call,
    Expression,
    Path,
    TimeOperand,
    children_of,
    has_paths,
    paths_of,
)
from iotdb_cluster.sql.ast.queries import ByCondition, ByCount, ByVariation, OrderKey, Query
from iotdb_cluster.sql.ast.statements import GroupByTime, is_full_path
from iotdb_cluster.sql.intervals import intersect
from iotdb_cluster.sql.names import shown_node, shown_path

_ENDS = Path(END_TIME)
END = "the last instant of a window"


# --- inspecting a statement -------------------------------------------------------------------------------------------
def expressions_of(query: Query) -> list[Expression]:
    """Return the expressions that can refer to series: the select list, WHERE, HAVING, ORDER BY and the group key."""
    found = [item.expression for item in query.items]
    found += [one for one in (query.where, query.having) if one is not None]
    found += [key.expression for key in query.order if not is_order_word(key.expression)]
    match query.grouping:
        case ByVariation(key) | ByCount(key) | ByCondition(key):
            found.append(key)
    return found


_ORDER_WORDS = ("TIMESERIES", "DEVICE", "DATATYPE", "VALUE")


def is_order_word(node: Expression) -> bool:
    return isinstance(node, Path) and node.text.upper() in _ORDER_WORDS


def descending_by_time(query: Query) -> bool:
    return bool(query.order) and isinstance(query.order[0].expression, TimeOperand) and query.order[0].descending


# --- paths ------------------------------------------------------------------------------------------------------------
def patterns_of(path: str, prefixes: Sequence[str]) -> list[str]:
    """Return the full patterns of a path: one under each prefix of FROM, or the path itself if it starts at root."""
    return [path] if is_full_path(path) else [f"{prefix}.{path}" for prefix in prefixes]


def written_paths(query: Query) -> list[str]:
    """Return the distinct paths of a statement's expressions. Raises CallerError for a full one in the select list."""
    for item in query.items:
        if any(is_full_path(path) for path in paths_of(item.expression)):
            raise refuse("Path can not start with root in select clause.")
    return list(dict.fromkeys(path for node in expressions_of(query) for path in paths_of(node) if path != END_TIME))


def match_all(query: Query, context: QueryContext, limit: int | None = None) -> Steps[dict[str, Sequence[SeriesInfo]]]:
    """Return the series of every pattern of a statement, at most `limit` of each."""
    plain = plain_of(query)
    if plain is not None and not any(map(has_paths, expressions_of(query)[len(query.items) :])):
        patterns = plain.patterns
    else:
        paths = written_paths(query)
        patterns = tuple(dict.fromkeys(pattern for path in paths for pattern in patterns_of(path, query.from_)))
    if not patterns:
        return {}
    answers = yield MatchSeries(patterns, limit, context.dialect.exact_patterns)
    return dict(zip(patterns, answers, strict=True))


def by_alias(series: SeriesInfo, path: str) -> str:
    """Return a series' path, ending in its alias if the statement's `path` refers to it by that alias."""
    alias = series.alias
    if alias is None or alias == series.measurement or not f".{path}".endswith(f".{alias}"):
        return series.path
    return f"{series.device}.{alias}"


def finder(known: dict[str, Sequence[SeriesInfo]], prefixes: Sequence[str], context: QueryContext) -> Find:
    """Return a function that looks paths up, with the names and types that the client sees."""
    quoted, extended_types = context.dialect.backquoted_names, context.dialect.extended_types

    def find(path: str) -> list[tuple[SeriesInfo, str]]:
        matches = [series for pattern in patterns_of(path, prefixes) for series in known.get(pattern, ())]
        if not extended_types:
            matches = [structs.replace(series, hidden=()) if series.hidden else series for series in matches]
        if quoted:
            return [(series, shown_path(by_alias(series, path))) for series in matches]
        return [(series, by_alias(series, path)) for series in matches]

    return find


def unknown_in_where(path: str) -> CallerError:
    return refuse(f"Unknown time series {path} in `where clause`")


def check_columns(count: int, context: QueryContext) -> None:
    """Raise CallerError if a result has too many columns."""
    if count > context.columns_max:
        raise refuse(
            f"Too many paths in one query! Currently allowed max deduplicated path number is {context.columns_max}. "
            "Use ALIGN BY DEVICE, GROUP BY LEVEL or SLIMIT, or raise max_deduplicated_path_num in "
            "iotdb-engine.properties."
        )


def _check_width(columns: Sequence[ResultColumn], context: QueryContext) -> None:
    """Raise CallerError if a query has too many columns, or reads too many series one by one."""
    check_columns(len(columns), context)
    leaves = {leaf for column in columns for leaf in column.value.leaves}
    series = {one for leaf in leaves for one in (leaf.leaves if isinstance(leaf, AggregateCall) else (leaf,))}
    if len(series) > (limit := max(SUBSTITUTES_MAX, context.series_max)):
        raise refuse(
            f"Too many paths in one query! At most {limit} series can be joined by time. Use ALIGN BY DEVICE or "
            "SLIMIT, or raise max_deduplicated_path_num in iotdb-engine.properties."
        )


# --- pieces of a plan -------------------------------------------------------------------------------------------------
def columns_of(query: Query, compiler: Compiler) -> list[ResultColumn]:
    """Compile the select list into result columns, and apply SLIMIT and SOFFSET. Raises CallerError."""
    found = []
    substitutes = Reservation("the columns that its wildcards match")
    for at, item in enumerate(interruptible(query.items)):
        if isinstance(item.expression, Path) and item.expression == _ENDS and is_aggregation(query):
            continue
        if isinstance(item.expression, TimeOperand):  # every row has its time already
            continue
        values = [value for value in compiler.values(item.expression) if value.leaves or value.reads_time]
        if item.alias is not None and len(values) > 1:
            raise ambiguous_alias(item)
        if long_names := sum(len(value.name) for value in values if len(value.name) > LONG_NAME_CHARS):
            Reservation("the names of its columns", 4 * long_names)  # until the query ends; the header copies them
        if len(values) > 1:
            substitutes.add(COLUMN_BYTES * len(values))
        found += [ResultColumn(item.alias or value.name, value, at) for value in values]
    substitutes.release()
    found = sliced(query, found)
    return found if any(column.value.leaves for column in found) else []  # without series there are no rows


NOWHERE = Value("", BOOLEAN, lambda frame: Column.nulls(DataType.BOOLEAN, len(frame)))


@dataclass(frozen=True, slots=True)
class Ordering:
    """A compiled ORDER BY. `values` are extra columns for the sort `keys`; without keys, rows are in time order."""

    descending: bool = False
    values: tuple[Value, ...] = ()
    keys: tuple[SortKey, ...] = ()


def ordering_of(order: Sequence[OrderKey], compiler: Compiler, width: int, prefixes: Sequence[str]) -> Ordering:
    """Compile ORDER BY for a result of `width` columns. Raises CallerError if a key is invalid."""
    if not order:
        return Ordering()
    if isinstance(order[0].expression, TimeOperand):  # times are distinct, so further keys have no effect
        return Ordering(descending=order[0].descending)
    values: list[Value] = []
    keys = []
    for key in order:
        place = None
        if not isinstance(key.expression, TimeOperand):
            place = width + len(values)
            values.append(key_value(key, compiler, f"{prefixes[0]}."))
        keys.append(SortKey(place, key.descending, bool(key.nulls_first)))
    return Ordering(False, tuple(values), tuple(keys))


def key_value(key: OrderKey, compiler: Compiler, prefix: str) -> Value:
    """Compile one ORDER BY key. Raises CallerError if it matches no series or several, or is a BLOB."""
    found = compiler.values(key.expression)
    path = prefix + next(iter(paths_of(key.expression)), "")
    if not found:
        raise refuse(f"{path} in order by clause doesn't exist.")
    if len(found) > 1:
        raise refuse(f"{path} in order by clause shouldn't refer to more than one timeseries.")
    if found[0].kind == BLOB:
        raise refuse("BLOB values cannot be sorted: remove the column from ORDER BY")
    return found[0]


def rows_wanted(query: Query) -> int | None:
    """Return how many leading rows are enough to satisfy LIMIT and OFFSET, or None if all may be needed."""
    looks_ahead = query.fill is not None and query.fill.method in ("linear", "until_last")
    return None if query.limit is None or looks_ahead or query.without_null else query.limit + query.offset


def paged(query: Query, source: Operator, labels: int = 0) -> Operator:
    """Apply WITHOUT NULL, LIMIT and OFFSET. The first `labels` columns are not tested for nulls."""
    if query.without_null is not None and not query.disable_align:
        source = WithoutNull(source, query.without_null, labels)
    if query.limit is None and not query.offset:
        return source
    return (LimitEach if query.disable_align else Limit)(source, query.limit, query.offset)


def finish(
    query: Query, header: Header, source: Operator, ordering: Ordering, columns: Sequence[ResultColumn], reread: Reread
) -> Plan:
    """Complete a plan by applying ORDER BY, FILL, LIMIT and OFFSET.

    `source` yields the physical columns followed by the sort keys. `reread` repeats it, for FILL.
    """
    if ordering.keys:
        source = Sort(source, ordering.keys, rows_wanted(query))
    if len(source.types) > len(columns):
        source = Pick(source, range(len(columns)))
    source = filled(source, query.fill, [column.value.kind for column in columns], None if ordering.keys else reread)
    return Plan(header, paged(query, source))


def physical(columns: Sequence[ResultColumn]) -> list[ResultColumn]:
    """Return the columns that are stored in the rows: the first of each name, in order of first mention."""
    found: dict[str, ResultColumn] = {}
    for column in columns:
        found.setdefault(column.name, column)
    return list(found.values())


def header_of_kinds(
    named: Sequence[tuple[str, Kind]],
    operation: str,
    *,
    ignore_time: bool = False,
    places: tuple[int, ...] | None = None,
) -> Header:
    """Build a result header from (name, type) pairs. Equal names share a column unless `positions` is given."""
    first = dict(reversed(named))
    header = header_of([(name, kind.type) for name, kind in named], operation, ignore_time=ignore_time and bool(named))
    if places not in (None, header.physical):
        header = replace(header, types=tuple(kind.type for _, kind in named), places=places)
    else:
        named = [(name, first[name]) for name, _ in named]
    if all(kind.name == kind.type.name for _, kind in named):
        return header
    return replace(header, type_names=tuple(kind.name for _, kind in named))


def result_header(query: Query, columns: Sequence[ResultColumn], *, ignore_time: bool = False) -> Header:
    named = [(column.name, column.value.kind) for column in columns]
    return header_of_kinds(named, query.operation, ignore_time=ignore_time)


def merge_by_level(levels: Sequence[int]) -> Merge:
    """Return the naming function of GROUP BY LEVEL, which keeps the nodes at these levels and the last node."""

    def name(series: SeriesInfo, written: str) -> str:
        last = split_path(written)[-1]
        last = "*" if last in ("*", "**") else last if last == series.alias else series.measurement
        nodes = split_path(level_name(series.path, levels, last))
        return join_path([node if node == "*" else shown_node(node) for node in nodes])

    return name


# --- plans ------------------------------------------------------------------------------------------------------------
def plan_by_time(query: Query, context: QueryContext, known: dict[str, Sequence[SeriesInfo]]) -> Plan:
    """Plan a raw or aggregating query with all series side by side, given the series of each pattern."""
    find = finder(known, query.from_, context)

    def find_condition(path: str) -> Sequence[Named]:
        missing = next((pattern for pattern in patterns_of(path, query.from_) if not known.get(pattern)), None)
        if missing is not None and context.dialect.query.where_series_must_exist:
            raise unknown_in_where(missing)
        return find(path) if missing is None or context.dialect.query.where_under_any_prefix else ()

    return plan_series(query, context, known, find, find_condition)


def plan_series(
    query: Query, context: QueryContext, known: dict[str, Sequence[SeriesInfo]], find: Find, find_condition: Find
) -> Plan:
    """Plan a time-aligned query whose paths are resolved by `find`.

    `find_condition` resolves the paths of WHERE and HAVING, which must exist under every prefix of FROM.
    """
    compiler = compiler_for(find, context, merge_by_level(query.levels) if query.levels else None, stored=query.stored)
    header, held = _selected(query, context, compiler, find, known)
    if not held:
        return in_memory(header, None)
    ordering = ordering_of(query.order, compiler, len(held), query.from_)
    aggregation, window_range = is_aggregation(query), None
    if query.offset and isinstance(query.grouping, GroupByTime) and _limits_windows(query):
        query, window_range = structs.replace(query, offset=0), (query.offset, windows_wanted(query))

    def rows(columns: Sequence[ResultColumn]) -> Operator:
        values = [*(column.value for column in columns), *ordering.values]
        if aggregation:
            return aggregated_rows(query, context, compiler, find_condition, values, window_range=window_range)
        condition = condition_of(query.where, find_condition, stored=query.stored)
        source = raw_rows(query, values, condition, ordering)
        may_be_empty = condition.value is not None or isinstance(source, Calculate)
        return WithoutNull(source, "all") if context.dialect.query.drops_empty_rows and may_be_empty else source

    def reread(count: int, time: int, columns: Sequence[int]) -> Operator:
        values = [held[index].value for index in columns]
        if all(value.series is not None for value in values) and not has_call(query.where):
            condition = condition_of(query.where, find_condition, stored=query.stored)
            after = ((INT64_MIN, time - 1) if ordering.descending else (time + 1, INT64_MAX),)
            return raw_rows(
                query, values, replace(condition, intervals=intersect([condition.intervals, after])), ordering
            )
        # Compiled again, because functions such as DIFF keep state between batches.
        return reread_all(lambda: rows(_selected(query, context, compiler, find, known)[1]))(count, time, columns)

    source = rows(held)
    if aggregation and not isinstance(query.grouping, GroupByTime) and ordering.descending:
        return finish(query, header, source, Ordering(keys=(SortKey(None, descending=True),)), held, reread)
    return finish(query, header, source, ordering, held, reread)


def has_call(node: Expression | None) -> bool:
    return node is not None and (isinstance(node, Call) or any(map(has_call, children_of(node))))


Selected: TypeAlias = tuple[Header, list[ResultColumn]]


def _selected(
    query: Query, context: QueryContext, compiler: Compiler, find: Find, known: dict[str, Sequence[SeriesInfo]]
) -> Selected:
    """Compile the select list to (header, physical columns). Plain lists are cached while the same series match."""
    plain = None if query.levels or query.slimit is not None or query.soffset else plain_of(query)
    key = (query.grouping is None, context.dialect, context.series_max)
    series = list(known.values())
    if plain is not None and (compiled := plain.compiled(key, series)) is not None:
        cached: Selected = compiled
        return cached
    by_series = context.dialect.query.selects_series and lists_series(query)
    columns = series_columns(query, context, find) if by_series else columns_of(query, compiler)
    aggregation = is_aggregation(query)
    if aggregation and columns and query.grouping is not None and any(item.expression == _ENDS for item in query.items):
        columns.insert(0, end_column())
    header = result_header(query, columns, ignore_time=aggregation and query.grouping is None)
    found = header, physical(columns)
    _check_width(found[1], context)
    if plain is not None and len(columns) <= MATCHED_SERIES_CACHED_MAX:
        plain.keep(key, series, found)
    return found


def raw_rows(query: Query, values: Sequence[Value], condition: Condition, ordering: Ordering) -> Operator:
    """Build the operators that evaluate `values` for a query without aggregation."""
    if query.type_fills:
        return FillPoint(
            [value.series for value in values if value.series], condition.intervals[0][0], query.type_fills
        )
    leaves = tuple(dict.fromkeys(leaf for value in values for leaf in value.leaves))
    rows = rows_wanted(query) if condition.value is None and not ordering.keys and query.fill is None else None
    order, source = leaf_rows(leaves, condition, descending=ordering.descending, rows=rows)
    if [value.series for value in values] == list(order):
        return source
    return Calculate(source, order, values, keys=len(ordering.values))


class WithEnds(Stage):
    """Prepends a column with each window's last timestamp to the rows of a window aggregation."""

    def __init__(self, source: WindowRows) -> None:
        super().__init__(source, [DataType.INT64, *source.types])
        self._windows = source

    def pull(self) -> Steps[RowBatch | None]:
        rows = yield from self._source.pull()
        if rows is None:
            return None
        return RowBatch(rows.times, [Column(DataType.INT64, self._windows.ends), *rows.columns])


def end_column() -> ResultColumn:
    return ResultColumn(END_TIME, Value(END_TIME, INT64, lambda frame: frame.columns[END], (END,)))


def having_of(query: Query, compiler: Compiler, find: Find) -> Value | None:
    """Compile HAVING. If one of its series is missing, no row passes it."""
    if query.having is None:
        return None
    tests = compiler.values(query.having) if all(map(find, input_paths(query.having))) else []
    check_boolean(tests, "HAVING")
    return all_of(tests) if tests else NOWHERE


def _limits_windows(query: Query) -> bool:
    """Return whether LIMIT and OFFSET count windows, so that the others need not be computed."""
    if query.having is not None or query.fill is not None or query.type_fills or query.without_null:
        return False
    return not query.order[1:] and all(isinstance(key.expression, TimeOperand) for key in query.order)


def windows_wanted(query: Query) -> int | None:
    """Return how many leading windows are enough to satisfy LIMIT and OFFSET, or None if all may be needed."""
    return query.limit + query.offset if query.limit is not None and _limits_windows(query) else None


def aggregated_rows(
    query: Query,
    context: QueryContext,
    compiler: Compiler,
    find: Find,
    values: Sequence[Value],
    *,
    descending: bool = False,
    window_range: tuple[int, int | None] | None = None,
) -> Operator:
    """Build the operators that evaluate `values` for each window or group, and apply HAVING.

    `descending`: newest window first. `window_range`: only the windows low <= k < high, counted in that order.
    """
    having = having_of(query, compiler, find)
    calls = [value.whole for value in values if isinstance(value.whole, AggregateCall)]
    as_they_stand = having is None and len(calls) == len(values)
    if not as_they_stand:
        wanted = [*values, *(() if having is None else (having,))]
        leaves: tuple[Leaf, ...] = tuple(dict.fromkeys(leaf for value in wanted for leaf in value.leaves))
        calls = [leaf for leaf in leaves if isinstance(leaf, AggregateCall)]
    condition = condition_of(query.where, find, stored=query.stored)
    if condition.value is not None and query.where and is_pushable_condition(query.where, stored=query.stored):
        condition = replace(condition, source=condition_source(query.where, find))
    grouping = query.grouping
    if grouping is None or isinstance(grouping, GroupByTime):
        windows = WholeWindow() if grouping is None else windows_of(grouping, context.zone, context.precision)
        descending = (descending or descending_by_time(query)) and grouping is not None
        low, high = window_range or (0, windows_wanted(query))
        in_time_order = all(isinstance(key.expression, TimeOperand) for key in query.order)
        likely = query.limit + query.offset if query.limit and in_time_order and not query.type_fills else None
        rows = WindowRows(
            calls,
            windows,
            condition,
            descending=descending,
            low=low,
            high=high,
            likely=likely,
            reader=context.state_reader,
        )
        if grouping is not None and query.type_fills:
            series = [leaf for call in calls for leaf in call.leaves if isinstance(leaf, SeriesInfo)]
            return FillWindows(rows, series, query.type_fills, grouping.interval.total, descending=descending)
        if as_they_stand:
            return rows
        return Calculate(WithEnds(rows), (END, *calls), values, having)
    key = None
    match grouping:
        case ByVariation(node) | ByCount(node) | ByCondition(node):
            found = compiler.values(node)
            if not found:
                raise refuse("the GROUP BY expression matches no series")
            if len(found) > 1:
                raise refuse("the expression in group by clause shouldn't refer to more than one timeseries.")
            key = found[0]
    if isinstance(grouping, ByCount) and grouping.size < 1:
        raise refuse("GROUP BY COUNT requires a row count greater than 0", EXECUTE_ERROR)
    if isinstance(grouping, ByVariation) and grouping.delta and key is not None and not key.kind.is_number:
        raise refuse("Only support numeric type when delta != 0")
    if isinstance(grouping, ByCondition) and key is not None and key.kind != BOOLEAN:
        raise refuse("Only support boolean type in predict of group by series")
    from_newest = any(isinstance(one.expression, TimeOperand) and one.descending for one in query.order)
    groups = GroupRows(calls, rule_of(grouping), key, condition, from_newest=from_newest)
    return Calculate(groups, (END, *calls), values, having)
