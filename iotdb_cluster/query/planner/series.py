"""Plans a SELECT series by series. ALIGN BY DEVICE is in `devices`, LAST in `last`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from msgspec import structs

from iotdb_cluster.common.columns import Column, RowBatch
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, MATCHED_SERIES_CACHED_MAX
from iotdb_cluster.common.time_ranges import intersect
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.aggregation.windows import WholeWindow, windows_of
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.expressions.values import (
    BLOB,
    BOOLEAN,
    EXECUTE_ERROR,
    INT64,
    CompiledValue,
    Leaf,
    ValueKind,
    invalid_query,
)
from iotdb_cluster.query.functions.aggregates import AggregateCall
from iotdb_cluster.query.operators.basic import Limit, LimitEach, Operator, Pick, SingleSourceOperator, WithoutNull
from iotdb_cluster.query.operators.fill import Reread, apply_fill, reread_all
from iotdb_cluster.query.operators.flat import FlatArguments, FlatPlan
from iotdb_cluster.query.operators.output import Calculate
from iotdb_cluster.query.operators.row_groups import GroupRows, rule_of
from iotdb_cluster.query.operators.sorting import Sort, SortKey
from iotdb_cluster.query.operators.sources import CompiledCondition, leaf_rows
from iotdb_cluster.query.operators.stored_fill import FillPoint, FillWindows
from iotdb_cluster.query.operators.window_aggregation import WindowRows
from iotdb_cluster.query.plan import PlanHeader, QueryContext, QueryPlan, header_of, in_memory_plan
from iotdb_cluster.query.planner.compiler import (
    EXPANSIONS_MAX,
    LONG_NAME_CHARS,
    ExpressionCompiler,
    NamedSeries,
    NameMerger,
    SeriesFinder,
    input_paths,
)
from iotdb_cluster.query.planner.conditions import (
    all_of,
    check_boolean,
    compile_condition,
    condition_source,
    is_pushable_condition,
)
from iotdb_cluster.query.planner.plain_select import END_TIME, is_aggregation, plain_select_of
from iotdb_cluster.query.planner.select_list import (
    COLUMN_BYTES,
    ResultColumn,
    ambiguous_alias,
    apply_slimit,
    compiler_for,
    level_name,
    lists_series,
    merge_level_columns,
    series_columns,
)
from iotdb_cluster.query.requests import MatchSeries, SeriesInfo, Steps
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.schema import join_path, split_path
from iotdb_cluster.sql.ast.expressions import Call, Expression, Path, TimeOperand, children_of, has_paths, paths_of
from iotdb_cluster.sql.ast.queries import ByCondition, ByCount, ByVariation, OrderKey, Query
from iotdb_cluster.sql.ast.statements import GroupByTime, is_full_path
from iotdb_cluster.sql.names import display_node, display_path

_END_TIME_PATH = Path(END_TIME)
WINDOW_END = "the last instant of a window"


# --- inspecting a statement -------------------------------------------------------------------------------------------
def expressions_of(query: Query) -> list[Expression]:
    """Return the expressions that can refer to series: the select list, WHERE, HAVING, ORDER BY and the group key."""
    expressions = [item.expression for item in query.items]
    expressions += [clause for clause in (query.where, query.having) if clause is not None]
    expressions += [key.expression for key in query.order if not is_order_word(key.expression)]
    match query.grouping:
        case ByVariation(key) | ByCount(key) | ByCondition(key):
            expressions.append(key)
    return expressions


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
            raise invalid_query("Path can not start with root in select clause.")
    return list(dict.fromkeys(path for node in expressions_of(query) for path in paths_of(node) if path != END_TIME))


def match_all(query: Query, context: QueryContext, limit: int | None = None) -> Steps[dict[str, Sequence[SeriesInfo]]]:
    """Return the series of every pattern of a statement, at most `limit` of each."""
    plain = plain_select_of(query)
    if plain is not None and not any(map(has_paths, expressions_of(query)[len(query.items) :])):
        patterns = plain.patterns
    else:
        paths = written_paths(query)
        patterns = tuple(dict.fromkeys(pattern for path in paths for pattern in patterns_of(path, query.from_)))
    if not patterns:
        return {}
    matches = yield MatchSeries(patterns, limit, context.dialect.exact_patterns)
    return dict(zip(patterns, matches, strict=True))


def aliased_path(series: SeriesInfo, path: str) -> str:
    """Return a series' path, ending in its alias if the statement's `path` refers to it by that alias."""
    alias = series.alias
    if alias is None or alias == series.measurement or not f".{path}".endswith(f".{alias}"):
        return series.path
    return f"{series.device}.{alias}"


def series_finder(
    series_by_pattern: dict[str, Sequence[SeriesInfo]], prefixes: Sequence[str], context: QueryContext
) -> SeriesFinder:
    """Return a function that looks paths up, with the names and types that the client sees."""
    quoted, extended_types = context.dialect.backquoted_names, context.dialect.extended_types

    def find(path: str) -> list[tuple[SeriesInfo, str]]:
        matches = [series for pattern in patterns_of(path, prefixes) for series in series_by_pattern.get(pattern, ())]
        if not extended_types:
            matches = [structs.replace(series, hidden=()) if series.hidden else series for series in matches]
        if quoted:
            return [(series, display_path(aliased_path(series, path))) for series in matches]
        return [(series, aliased_path(series, path)) for series in matches]

    return find


def unknown_in_where(path: str) -> CallerError:
    return invalid_query(f"Unknown time series {path} in `where clause`")


def check_columns(count: int, context: QueryContext) -> None:
    """Raise CallerError if a result has too many columns."""
    if count > context.columns_max:
        raise invalid_query(
            f"Too many paths in one query! Currently allowed max deduplicated path number is {context.columns_max}. "
            "Use ALIGN BY DEVICE, GROUP BY LEVEL or SLIMIT, or raise max_deduplicated_path_num in "
            "iotdb-engine.properties."
        )


def _check_width(columns: Sequence[ResultColumn], context: QueryContext) -> None:
    """Raise CallerError if a query has too many columns, or reads too many series one by one."""
    check_columns(len(columns), context)
    leaves = {leaf for column in columns for leaf in column.value.leaves}
    series = {source for leaf in leaves for source in (leaf.leaves if isinstance(leaf, AggregateCall) else (leaf,))}
    if len(series) > (limit := max(EXPANSIONS_MAX, context.series_max)):
        raise invalid_query(
            f"Too many paths in one query! At most {limit} series can be joined by time. Use ALIGN BY DEVICE or "
            "SLIMIT, or raise max_deduplicated_path_num in iotdb-engine.properties."
        )


# --- pieces of a plan -------------------------------------------------------------------------------------------------
def compile_columns(query: Query, compiler: ExpressionCompiler) -> list[ResultColumn]:
    """Compile the select list into result columns, and apply SLIMIT and SOFFSET. Raises CallerError."""
    columns = []
    reservation = Reservation("the columns that its wildcards match")
    for position, item in enumerate(interruptible(query.items)):
        if isinstance(item.expression, Path) and item.expression == _END_TIME_PATH and is_aggregation(query):
            continue
        if isinstance(item.expression, TimeOperand):  # every row has its time already
            continue
        values = [value for value in compiler.values(item.expression) if value.leaves or value.reads_time]
        if item.alias is not None and len(values) > 1:
            raise ambiguous_alias(item)
        if long_names := sum(len(value.name) for value in values if len(value.name) > LONG_NAME_CHARS):
            Reservation("the names of its columns", 4 * long_names)  # until the query ends; the header copies them
        if len(values) > 1:
            reservation.add(COLUMN_BYTES * len(values))
        columns += [ResultColumn(item.alias or value.name, value, position) for value in values]
    reservation.release()
    columns = apply_slimit(query, columns)
    return columns if any(column.value.leaves for column in columns) else []  # without series there are no rows


NEVER_TRUE = CompiledValue("", BOOLEAN, lambda frame: Column.nulls(DataType.BOOLEAN, len(frame)))


@dataclass(frozen=True, slots=True)
class CompiledOrdering:
    """A compiled ORDER BY. `values` are extra columns for the sort `keys`; without keys, rows are in time order."""

    descending: bool = False
    values: tuple[CompiledValue, ...] = ()
    keys: tuple[SortKey, ...] = ()


def compile_ordering(
    order: Sequence[OrderKey], compiler: ExpressionCompiler, width: int, prefixes: Sequence[str]
) -> CompiledOrdering:
    """Compile ORDER BY for a result of `width` columns. Raises CallerError if a key is invalid."""
    if not order:
        return CompiledOrdering()
    if isinstance(order[0].expression, TimeOperand):  # times are distinct, so further keys have no effect
        return CompiledOrdering(descending=order[0].descending)
    values: list[CompiledValue] = []
    keys = []
    for key in order:
        position = None
        if not isinstance(key.expression, TimeOperand):
            position = width + len(values)
            values.append(compile_sort_key(key, compiler, f"{prefixes[0]}."))
        keys.append(SortKey(position, key.descending, bool(key.nulls_first)))
    return CompiledOrdering(False, tuple(values), tuple(keys))


def compile_sort_key(key: OrderKey, compiler: ExpressionCompiler, prefix: str) -> CompiledValue:
    """Compile one ORDER BY key. Raises CallerError if it matches no series or several, or is a BLOB."""
    candidates = compiler.values(key.expression)
    path = prefix + next(iter(paths_of(key.expression)), "")
    if not candidates:
        raise invalid_query(f"{path} in order by clause doesn't exist.")
    if len(candidates) > 1:
        raise invalid_query(f"{path} in order by clause shouldn't refer to more than one timeseries.")
    if candidates[0].kind == BLOB:
        raise invalid_query("BLOB values cannot be sorted: remove the column from ORDER BY")
    return candidates[0]


def rows_needed(query: Query) -> int | None:
    """Return how many leading rows are enough to satisfy LIMIT and OFFSET, or None if all may be needed."""
    looks_ahead = query.fill is not None and query.fill.method in ("linear", "until_last")
    return None if query.limit is None or looks_ahead or query.without_null else query.limit + query.offset


def apply_limit(query: Query, source: Operator, labels: int = 0) -> Operator:
    """Apply WITHOUT NULL, LIMIT and OFFSET. The first `labels` columns are not tested for nulls."""
    if query.without_null is not None and not query.disable_align:
        source = WithoutNull(source, query.without_null, labels)
    if query.limit is None and not query.offset:
        return source
    return (LimitEach if query.disable_align else Limit)(source, query.limit, query.offset)


def finish_plan(
    query: Query,
    header: PlanHeader,
    source: Operator,
    ordering: CompiledOrdering,
    columns: Sequence[ResultColumn],
    reread: Reread,
) -> QueryPlan:
    """Complete a plan by applying ORDER BY, FILL, LIMIT and OFFSET.

    `source` yields the physical columns followed by the sort keys. `reread` repeats it, for FILL.
    """
    if ordering.keys:
        source = Sort(source, ordering.keys, rows_needed(query))
    if len(source.types) > len(columns):
        source = Pick(source, range(len(columns)))
    kinds = [column.value.kind for column in columns]
    source = apply_fill(source, query.fill, kinds, None if ordering.keys else reread)
    return QueryPlan(header, apply_limit(query, source))


def physical_columns(columns: Sequence[ResultColumn]) -> list[ResultColumn]:
    """Return the columns that are stored in the rows: the first of each name, in order of first mention."""
    by_name: dict[str, ResultColumn] = {}
    for column in columns:
        by_name.setdefault(column.name, column)
    return list(by_name.values())


def header_of_kinds(
    named: Sequence[tuple[str, ValueKind]],
    operation: str,
    *,
    ignore_time: bool = False,
    positions: tuple[int, ...] | None = None,
) -> PlanHeader:
    """Build a result header from (name, type) pairs. Equal names share a column unless `positions` is given."""
    first = dict(reversed(named))
    header = header_of([(name, kind.type) for name, kind in named], operation, ignore_time=ignore_time and bool(named))
    if positions not in (None, header.physical):
        header = replace(header, types=tuple(kind.type for _, kind in named), positions=positions)
    else:
        named = [(name, first[name]) for name, _ in named]
    if all(kind.name == kind.type.name for _, kind in named):
        return header
    return replace(header, type_names=tuple(kind.name for _, kind in named))


def result_header(query: Query, columns: Sequence[ResultColumn], *, ignore_time: bool = False) -> PlanHeader:
    named = [(column.name, column.value.kind) for column in columns]
    return header_of_kinds(named, query.operation, ignore_time=ignore_time)


def merge_by_level(levels: Sequence[int]) -> NameMerger:
    """Return the naming function of GROUP BY LEVEL, which keeps the nodes at these levels and the last node."""

    def name(series: SeriesInfo, written: str) -> str:
        last = split_path(written)[-1]
        last = "*" if last in ("*", "**") else last if last == series.alias else series.measurement
        nodes = split_path(level_name(series.path, levels, last))
        return join_path([node if node == "*" else display_node(node) for node in nodes])

    return name


# --- plans ------------------------------------------------------------------------------------------------------------
def plan_by_time(query: Query, context: QueryContext, series_by_pattern: dict[str, Sequence[SeriesInfo]]) -> QueryPlan:
    """Plan a raw or aggregating query with all series side by side, given the series of each pattern."""
    find = series_finder(series_by_pattern, query.from_, context)

    def find_condition(path: str) -> Sequence[NamedSeries]:
        patterns = patterns_of(path, query.from_)
        missing = next((pattern for pattern in patterns if not series_by_pattern.get(pattern)), None)
        if missing is not None and context.dialect.query.where_series_must_exist:
            raise unknown_in_where(missing)
        return find(path) if missing is None or context.dialect.query.where_under_any_prefix else ()

    return plan_series(query, context, series_by_pattern, find, find_condition)


def plan_series(
    query: Query,
    context: QueryContext,
    series_by_pattern: dict[str, Sequence[SeriesInfo]],
    find: SeriesFinder,
    find_condition: SeriesFinder,
) -> QueryPlan:
    """Plan a time-aligned query whose paths are resolved by `find`.

    `find_condition` resolves the paths of WHERE and HAVING, which must exist under every prefix of FROM.
    """
    compiler = compiler_for(find, context, merge_by_level(query.levels) if query.levels else None, stored=query.stored)
    header, row_columns = _compile_select(query, context, compiler, find, series_by_pattern)
    if not row_columns:
        return in_memory_plan(header, None)
    ordering = compile_ordering(query.order, compiler, len(row_columns), query.from_)
    aggregation, window_range = is_aggregation(query), None
    if query.offset and isinstance(query.grouping, GroupByTime) and _limits_windows(query):
        query, window_range = structs.replace(query, offset=0), (query.offset, windows_needed(query))

    def rows(columns: Sequence[ResultColumn]) -> Operator:
        values = [*(column.value for column in columns), *ordering.values]
        if aggregation:
            return aggregated_rows(query, context, compiler, find_condition, values, window_range=window_range)
        condition = compile_condition(query.where, find_condition, stored=query.stored)
        source = raw_rows(query, values, condition, ordering)
        may_be_empty = condition.value is not None or isinstance(source, Calculate)
        return WithoutNull(source, "all") if context.dialect.query.drops_empty_rows and may_be_empty else source

    def reread(count: int, time: int, columns: Sequence[int]) -> Operator:
        values = [row_columns[index].value for index in columns]
        if all(value.series is not None for value in values) and not has_call(query.where):
            condition = compile_condition(query.where, find_condition, stored=query.stored)
            after = ((INT64_MIN, time - 1) if ordering.descending else (time + 1, INT64_MAX),)
            intervals = intersect([condition.intervals, after])
            return raw_rows(query, values, replace(condition, intervals=intervals), ordering)
        # Compiled again, because functions such as DIFF keep state between batches.
        again = reread_all(lambda: rows(_compile_select(query, context, compiler, find, series_by_pattern)[1]))
        return again(count, time, columns)

    source = rows(row_columns)
    if aggregation and not isinstance(query.grouping, GroupByTime) and ordering.descending:
        newest_first = CompiledOrdering(keys=(SortKey(None, descending=True),))
        return finish_plan(query, header, source, newest_first, row_columns, reread)
    return finish_plan(query, header, source, ordering, row_columns, reread)


def has_call(node: Expression | None) -> bool:
    return node is not None and (isinstance(node, Call) or any(map(has_call, children_of(node))))


type CompiledSelect = tuple[PlanHeader, list[ResultColumn]]


def _compile_select(
    query: Query,
    context: QueryContext,
    compiler: ExpressionCompiler,
    find: SeriesFinder,
    series_by_pattern: dict[str, Sequence[SeriesInfo]],
) -> CompiledSelect:
    """Compile the select list to (header, physical columns). Plain lists are cached while the same series match."""
    plain = None if query.levels or query.slimit is not None or query.soffset else plain_select_of(query)
    key = (query.grouping is None, context.dialect, context.series_max)
    series = list(series_by_pattern.values())
    if plain is not None and (compiled := plain.get_compiled(key, series)) is not None:
        cached: CompiledSelect = compiled
        return cached
    by_series = context.dialect.query.selects_series and lists_series(query)
    columns = series_columns(query, context, find) if by_series else compile_columns(query, compiler)
    if query.levels and not by_series:  # `series_columns` merges its own columns
        columns = merge_level_columns(query, context, columns, merge_by_level(query.levels))
    aggregation = is_aggregation(query)
    has_groups = aggregation and query.grouping is not None
    if has_groups and columns and any(item.expression == _END_TIME_PATH for item in query.items):
        columns.insert(0, end_column())
    header = result_header(query, columns, ignore_time=aggregation and query.grouping is None)
    result = header, physical_columns(columns)
    _check_width(result[1], context)
    if plain is not None and len(columns) <= MATCHED_SERIES_CACHED_MAX:
        plain.put_compiled(key, series, result, len(columns))
    return result


def raw_rows(
    query: Query, values: Sequence[CompiledValue], condition: CompiledCondition, ordering: CompiledOrdering
) -> Operator:
    """Build the operators that evaluate `values` for a query without aggregation."""
    if query.type_fills:
        series = [value.series for value in values if value.series]
        return FillPoint(series, condition.intervals[0][0], query.type_fills)
    leaves = tuple(dict.fromkeys(leaf for value in values for leaf in value.leaves))
    rows = rows_needed(query) if condition.value is None and not ordering.keys and query.fill is None else None
    order, source = leaf_rows(leaves, condition, descending=ordering.descending, rows=rows)
    if [value.series for value in values] == list(order):
        return source
    return Calculate(source, order, values, keys=len(ordering.values))


class WithEnds(SingleSourceOperator):
    """Prepends a column with each window's last timestamp to the rows of a window aggregation."""

    def __init__(self, source: WindowRows) -> None:
        super().__init__(source, [DataType.INT64, *source.types])
        self._windows = source

    def pull(self) -> Steps[RowBatch | None]:
        rows = yield from self._source.pull()
        if rows is None:
            return None
        return RowBatch(rows.times, [Column(DataType.INT64, self._windows.ends), *rows.columns])

    def flatten(self, flat: FlatPlan) -> None:
        self._source.flatten(flat)

        def add_ends(rows: RowBatch, arguments: FlatArguments) -> RowBatch:
            _, ends, times = arguments.windows
            return RowBatch(rows.times, [Column(DataType.INT64, ends[times.searchsorted(rows.times)]), *rows.columns])

        flat.steps.append(add_ends)


def end_column() -> ResultColumn:
    return ResultColumn(
        END_TIME, CompiledValue(END_TIME, INT64, lambda frame: frame.columns[WINDOW_END], (WINDOW_END,))
    )


def compile_having(query: Query, compiler: ExpressionCompiler, find: SeriesFinder) -> CompiledValue | None:
    """Compile HAVING. If one of its series is missing, no row passes it."""
    if query.having is None:
        return None
    tests = compiler.values(query.having) if all(map(find, input_paths(query.having))) else []
    check_boolean(tests, "HAVING")
    return all_of(tests) if tests else NEVER_TRUE


def _limits_windows(query: Query) -> bool:
    """Return whether LIMIT and OFFSET count windows, so that the others need not be computed."""
    if query.having is not None or query.fill is not None or query.type_fills or query.without_null:
        return False
    return not query.order[1:] and all(isinstance(key.expression, TimeOperand) for key in query.order)


def windows_needed(query: Query) -> int | None:
    """Return how many leading windows are enough to satisfy LIMIT and OFFSET, or None if all may be needed."""
    return query.limit + query.offset if query.limit is not None and _limits_windows(query) else None


def aggregated_rows(
    query: Query,
    context: QueryContext,
    compiler: ExpressionCompiler,
    find: SeriesFinder,
    values: Sequence[CompiledValue],
    *,
    descending: bool = False,
    window_range: tuple[int, int | None] | None = None,
) -> Operator:
    """Build the operators that evaluate `values` for each window or group, and apply HAVING.

    `descending`: newest window first. `window_range`: only the windows low <= k < high, counted in that order.
    """
    having = compile_having(query, compiler, find)
    calls = [value.aggregate for value in values if isinstance(value.aggregate, AggregateCall)]
    only_bare_calls = having is None and len(calls) == len(values)
    if not only_bare_calls:
        expressions = [*values, *(() if having is None else (having,))]
        leaves: tuple[Leaf, ...] = tuple(dict.fromkeys(leaf for value in expressions for leaf in value.leaves))
        calls = [leaf for leaf in leaves if isinstance(leaf, AggregateCall)]
    condition = compile_condition(query.where, find, stored=query.stored)
    if condition.value is not None and query.where and is_pushable_condition(query.where, stored=query.stored):
        condition = replace(condition, source=condition_source(query.where, find))
    grouping = query.grouping
    if grouping is None or isinstance(grouping, GroupByTime):
        windows = WholeWindow() if grouping is None else windows_of(grouping, context.zone, context.precision)
        descending = (descending or descending_by_time(query)) and grouping is not None
        low, high = window_range or (0, windows_needed(query))
        in_time_order = all(isinstance(key.expression, TimeOperand) for key in query.order)
        expected_windows = (
            query.limit + query.offset if query.limit and in_time_order and not query.type_fills else None
        )
        rows = WindowRows(
            calls,
            windows,
            condition,
            descending=descending,
            low=low,
            high=high,
            expected_windows=expected_windows,
            reader=context.state_reader,
        )
        if grouping is not None and query.type_fills:
            series = [leaf for call in calls for leaf in call.leaves if isinstance(leaf, SeriesInfo)]
            return FillWindows(rows, series, query.type_fills, grouping.interval.total, descending=descending)
        if only_bare_calls:
            return rows
        return Calculate(WithEnds(rows), (WINDOW_END, *calls), values, having)
    key = None
    match grouping:
        case ByVariation(node) | ByCount(node) | ByCondition(node):
            candidates = compiler.values(node)
            if not candidates:
                raise invalid_query("the GROUP BY expression matches no series")
            if len(candidates) > 1:
                raise invalid_query("the expression in group by clause shouldn't refer to more than one timeseries.")
            key = candidates[0]
    if isinstance(grouping, ByCount) and grouping.size < 1:
        raise invalid_query("GROUP BY COUNT requires a row count greater than 0", EXECUTE_ERROR)
    if isinstance(grouping, ByVariation) and grouping.delta and key is not None and not key.kind.is_number:
        raise invalid_query("Only support numeric type when delta != 0")
    if isinstance(grouping, ByCondition) and key is not None and key.kind != BOOLEAN:
        raise invalid_query("Only support boolean type in predict of group by series")
    from_newest = any(
        isinstance(order_key.expression, TimeOperand) and order_key.descending for order_key in query.order
    )
    groups = GroupRows(calls, rule_of(grouping), key, condition, from_newest=from_newest)
    return Calculate(groups, (WINDOW_END, *calls), values, having)
