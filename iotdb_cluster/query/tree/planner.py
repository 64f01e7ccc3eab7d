"""SELECT of the tree dialect: from the statement to a plan. ALIGN BY DEVICE is in `devices`, LAST in `last`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TypeAlias

from iotdb_cluster.columns import Column, DataType, RowBatch
from iotdb_cluster.interruption import interruptible
from iotdb_cluster.limits import INT64_MAX, INT64_MIN, MATCHED_REMEMBERED_MAX
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.expressions.compiler import (
    LONG_NAME_CHARS,
    SUBSTITUTES_MAX,
    Compiler,
    Find,
    Merge,
    aggregates_in,
    is_aggregate,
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
from iotdb_cluster.query.filters import intersect
from iotdb_cluster.query.functions.aggregates import AggregateCall
from iotdb_cluster.query.functions.registry import aggregate_of
from iotdb_cluster.query.operators import Limit, Operator, Pick, Stage, WithoutNull
from iotdb_cluster.query.plan import Header, Plan, QueryContext, header_of, in_memory
from iotdb_cluster.query.requests import MatchSeries, SeriesInfo, Steps
from iotdb_cluster.query.tree.conditions import all_of, condition_of
from iotdb_cluster.query.tree.filling import Reread, filled, reread_all
from iotdb_cluster.query.tree.groups import GroupRows, rule_of
from iotdb_cluster.query.tree.output import Calculate
from iotdb_cluster.query.tree.plain import END_TIME, is_aggregation, is_usual, plain_of
from iotdb_cluster.query.tree.sorting import Sort, SortKey
from iotdb_cluster.query.tree.sources import Condition, leaf_rows, times_of
from iotdb_cluster.query.tree.windows import WindowRows
from iotdb_cluster.query.windows import WholeWindow, windows_of
from iotdb_cluster.releases import Release
from iotdb_cluster.schema import join_path, split_path
from iotdb_cluster.sql.ast.expressions import (
    Call,
    Constant,
    Expression,
    Path,
    TimeOperand,
    children_of,
    paths_of,
)
from iotdb_cluster.sql.ast.queries import ByCondition, ByCount, ByVariation, OrderKey, Query
from iotdb_cluster.sql.statements import GroupByTime, is_full_path
from iotdb_cluster.sql.tree.names import shown_node, shown_path

_ENDS = Path(END_TIME)
COLUMN_BYTES = 600  # one compiled column
END = "the last instant of a window"


@dataclass(frozen=True, slots=True)
class ResultColumn:
    """`item`: the number of the expression that it comes from."""

    name: str
    value: Value
    item: int = 0


# --- what a statement says --------------------------------------------------------------------------------------------
def _reads_rows(node: Expression) -> bool:
    """Whether something outside aggregations reads a series."""
    if is_aggregate(node):
        return False
    return (isinstance(node, Path) and node.text != END_TIME) or any(map(_reads_rows, children_of(node)))


def expressions_of(query: Query) -> list[Expression]:
    """All that name series, but for LEVEL and TAGS."""
    found = [item.expression for item in query.items]
    found += [one for one in (query.where, query.having) if one is not None]
    found += [key.expression for key in query.order if not _is_word(key.expression)]
    match query.grouping:
        case ByVariation(key) | ByCount(key) | ByCondition(key):
            found.append(key)
    return found


_ORDER_WORDS = ("TIMESERIES", "DEVICE", "DATATYPE", "VALUE")


def _is_word(node: Expression) -> bool:
    return isinstance(node, Path) and node.text.upper() in _ORDER_WORDS


def check_query(query: Query) -> None:
    """Raises CallerError where clauses do not go together."""
    if is_usual(query):
        return
    aliases = [item.alias for item in query.items if item.alias is not None]
    if len(set(aliases)) < len(aliases):
        raise refuse("duplicate alias in select clause")
    if len(query.items) > 1 and any(_counts_times(item.expression) for item in query.items):
        raise refuse("Count_time aggregation can only exist alone, and cannot used with other queries or aggregations.")
    for item in query.items:
        _check_calls(item.expression)
        if _is_constant(item.expression):
            raise refuse("Constant operand is not allowed: every column has to read a series")
    aggregation = is_aggregation(query)
    raw = any(_reads_rows(item.expression) for item in query.items)
    if aggregation and raw:
        if any(aggregates_in(item.expression) and _reads_rows(item.expression) for item in query.items):
            raise refuse("Raw data and aggregation result hybrid calculation is not supported.")
        raise refuse("Raw data and aggregation hybrid query is not supported.")
    if not aggregation and (query.grouping is not None or query.levels or query.tags):
        raise refuse("Common queries and aggregated queries are not allowed to appear at the same time")
    if query.where is not None and aggregates_in(query.where):
        raise refuse("aggregate functions are not supported in WHERE clause")
    if query.having is not None and (not aggregation or _reads_rows(query.having)):
        raise refuse("Expression of HAVING clause must to be an Aggregation")
    if query.last and query.by_device:
        raise refuse("Last query doesn't support align by device.")
    if query.tags and query.having is not None:
        raise refuse("Having clause is not supported yet in GROUP BY TAGS query")
    if query.tags and query.grouping is None and (query.limit is not None or query.slimit is not None):
        raise refuse("Limit or slimit are not supported yet in GROUP BY TAGS")
    if query.tags and any(not _is_of_series(item.expression) for item in query.items):
        raise refuse("GROUP BY TAGS takes aggregations of series as they stand: expressions can't be used in it")
    if query.tags and query.where is not None and not times_of(query.where)[1]:
        raise refuse("Only time filters are supported in GROUP BY TAGS query")
    _check_order(query, aggregation)
    if query.levels and query.grouping is not None and not isinstance(query.grouping, GroupByTime):
        raise refuse("GROUP BY CLAUSES doesn't support GROUP BY LEVEL now.")
    for clause, name in ((query.levels, "LEVEL"), (query.tags, "TAGS")):
        if clause and query.by_device:
            raise refuse(f"GROUP BY {name} does not support align by device now.")
    if not query.by_device and not query.last:
        for key in query.order:
            if _is_word(key.expression) and isinstance(key.expression, Path):
                word = key.expression.text.lower()
                where = "align by device" if word == "device" else "last"
                raise refuse(f"Sorting by {word} is only supported in {where} queries.")
    grouping = query.grouping
    if isinstance(grouping, GroupByTime) and grouping.step.total < grouping.interval.total:
        for item in query.items:
            _check_sliding(item.expression)
    months = isinstance(grouping, GroupByTime) and (grouping.interval.months or grouping.step.months)
    if months and descending_by_time(query):
        raise refuse("Group by month doesn't support order by time desc now.")


def _is_of_series(node: Expression) -> bool:
    """Whether it is an aggregation of series as they stand, or the end of a window."""
    if isinstance(node, Path):
        return node.text == END_TIME
    return isinstance(node, Call) and is_aggregate(node) and all(isinstance(one, Path) for one in node.arguments)


def _check_calls(node: Expression) -> None:
    """Raises CallerError for calls that no series decides."""
    if isinstance(node, Call) and node.arguments and all(isinstance(one, Constant) for one in node.arguments):
        raise refuse(f"Invalid function expression, all the arguments are constant operands: {node.name}")
    for child in children_of(node):
        _check_calls(child)


def _check_order(query: Query, aggregation: bool) -> None:
    """Raises CallerError where rows are sorted by what they have not."""
    for key in query.order:
        if not _is_word(key.expression) and (_reads_rows if aggregation else aggregates_in)(key.expression):
            raise refuse("Raw data and aggregation hybrid query is not supported.")


def _counts_times(node: Expression) -> bool:
    return (function := aggregate_of(node)) is not None and function.counts_rows


def _check_sliding(node: Expression) -> None:
    """Raises CallerError for aggregations that, as in the original, have no windows that overlap."""
    if (function := aggregate_of(node)) and not function.sliding:
        raise refuse(f"{function.name} with slidingWindow is not supported now")
    for child in children_of(node):
        _check_sliding(child)


def descending_by_time(query: Query) -> bool:
    return bool(query.order) and isinstance(query.order[0].expression, TimeOperand) and query.order[0].descending


# --- paths ------------------------------------------------------------------------------------------------------------
def patterns_of(path: str, prefixes: Sequence[str]) -> list[str]:
    """What a path stands for under each prefix of FROM."""
    return [path] if is_full_path(path) else [f"{prefix}.{path}" for prefix in prefixes]


def written_paths(query: Query) -> list[str]:
    """Return the distinct paths of a statement's expressions. Raises CallerError for a full one in the select list."""
    for item in query.items:
        if any(is_full_path(path) for path in paths_of(item.expression)):
            raise refuse("Path can not start with root in select clause.")
    return list(dict.fromkeys(path for node in expressions_of(query) for path in paths_of(node) if path != END_TIME))


def match_all(query: Query, limit: int | None = None) -> Steps[dict[str, Sequence[SeriesInfo]]]:
    """Return the series of every pattern of a statement, at most `limit` of each."""
    plain = plain_of(query)
    if plain is not None and not any(map(paths_of, expressions_of(query)[len(query.items) :])):
        patterns = plain.patterns
    else:
        paths = written_paths(query)
        patterns = tuple(dict.fromkeys(pattern for path in paths for pattern in patterns_of(path, query.from_)))
    if not patterns:
        return {}
    answers = yield MatchSeries(patterns, limit, exact=True)
    return dict(zip(patterns, answers, strict=True))


def by_alias(series: SeriesInfo, path: str) -> str:
    """The series' path, through its alias where the statement names that."""
    alias = series.alias
    if alias is None or alias == series.measurement or not f".{path}".endswith(f".{alias}"):
        return series.path
    return f"{series.device}.{alias}"


def finder(
    known: dict[str, Sequence[SeriesInfo]], prefixes: Sequence[str], *, quoted: bool, under_each: bool = False
) -> Find:
    """Looks paths up; `quoted`: names are shown as clients of 1.0 and later write them.

    `under_each`: for conditions, in which a path stands for nothing that is missing under one prefix of FROM.
    """

    def find(path: str) -> list[tuple[SeriesInfo, str]]:
        patterns = patterns_of(path, prefixes)
        if under_each and not all(known[pattern] for pattern in patterns):
            return []
        found = [one for pattern in patterns for one in known[pattern]]
        named = [(one, by_alias(one, path)) for one in found]
        return [(one, shown_path(name) if quoted else name) for one, name in named]

    return find


def check_columns(count: int, context: QueryContext) -> None:
    """Raises CallerError if a result has too many columns."""
    if count > context.columns_max:
        raise refuse(
            f"Too many paths in one query! Currently allowed max deduplicated path number is {context.columns_max}. "
            "Use ALIGN BY DEVICE, GROUP BY LEVEL or SLIMIT, or raise max_deduplicated_path_num in "
            "iotdb-engine.properties."
        )


def _check_width(columns: Sequence[ResultColumn], context: QueryContext) -> None:
    """Raises CallerError for too many columns, or too many series that are compiled and read one by one."""
    check_columns(len(columns), context)
    leaves = {leaf for column in columns for leaf in column.value.leaves}
    series = {one for leaf in leaves for one in (leaf.leaves if isinstance(leaf, AggregateCall) else (leaf,))}
    if len(series) > (limit := max(SUBSTITUTES_MAX, context.series_max)):
        raise refuse(
            f"Too many paths in one query! At most {limit} series can be joined by time. Use ALIGN BY DEVICE or "
            "SLIMIT, or raise max_deduplicated_path_num in iotdb-engine.properties."
        )


def _is_constant(node: Expression) -> bool:
    return isinstance(node, Constant) or (bool(children := children_of(node)) and all(map(_is_constant, children)))


# --- pieces of a plan -------------------------------------------------------------------------------------------------
def columns_of(query: Query, compiler: Compiler) -> list[ResultColumn]:
    """The result's columns, after SLIMIT and SOFFSET. Raises CallerError."""
    found = []
    substitutes = Reservation("the columns that its wildcards match")
    for at, item in enumerate(interruptible(query.items)):
        if isinstance(item.expression, Path) and item.expression == _ENDS and is_aggregation(query):
            continue
        values = [value for value in compiler.values(item.expression) if value.leaves]
        if item.alias is not None and len(values) > 1:
            raise refuse(f"alias '{item.alias}' can only be matched with one time series")
        if long_names := sum(len(value.name) for value in values if len(value.name) > LONG_NAME_CHARS):
            Reservation("the names of its columns", 4 * long_names)  # until the query ends; the header copies them
        if len(values) > 1:
            substitutes.add(COLUMN_BYTES * len(values))
        found += [ResultColumn(item.alias or value.name, value, at) for value in values]
    substitutes.release()
    stop = None if query.slimit is None else query.soffset + query.slimit
    return found[query.soffset : stop]


NOWHERE = Value("", BOOLEAN, lambda frame: Column.nulls(DataType.BOOLEAN, len(frame)))


@dataclass(frozen=True, slots=True)
class Ordering:
    """`values` are computed beside the result's columns for `keys`; without keys rows come in order of time."""

    descending: bool = False
    values: tuple[Value, ...] = ()
    keys: tuple[SortKey, ...] = ()


def ordering_of(order: Sequence[OrderKey], compiler: Compiler, width: int, prefixes: Sequence[str]) -> Ordering:
    """Raises CallerError for a path that stands for nothing."""
    if not order:
        return Ordering()
    if isinstance(order[0].expression, TimeOperand):  # times are different: what follows decides nothing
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
    """What rows are sorted by; raises CallerError where that is no series, several, or has no order."""
    found = compiler.values(key.expression)
    path = prefix + next(iter(paths_of(key.expression)), "")
    if not found:
        raise refuse(f"{path} in order by clause doesn't exist.")
    if len(found) > 1:
        raise refuse(f"{path} in order by clause shouldn't refer to more than one timeseries.")
    if found[0].kind == BLOB:
        raise refuse("a BLOB has no order: leave it out of ORDER BY")
    return found[0]


def rows_wanted(query: Query) -> int | None:
    """How many of the first rows decide the result; None: all."""
    looks_ahead = query.fill is not None and query.fill.method in ("linear", "until_last")
    return None if query.limit is None or looks_ahead else query.limit + query.offset


def finish(
    query: Query, header: Header, source: Operator, ordering: Ordering, columns: Sequence[ResultColumn], reread: Reread
) -> Plan:
    """ORDER BY, FILL, LIMIT and OFFSET over rows of the physical columns and the keys; `reread` repeats `source`."""
    if ordering.keys:
        source = Sort(source, ordering.keys, rows_wanted(query))
    if len(source.types) > len(columns):
        source = Pick(source, range(len(columns)))
    source = filled(source, query.fill, [column.value.kind for column in columns], None if ordering.keys else reread)
    if query.limit is not None or query.offset:
        source = Limit(source, query.limit, query.offset)
    return Plan(header, source)


def physical(columns: Sequence[ResultColumn]) -> list[ResultColumn]:
    """The first of each name, in the order of first mention: what the rows hold."""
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
    """The header of columns with these names and kinds; of one name all are the first, unless `places` says more."""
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
    """Series are one whose paths agree at these levels (root is 0) and in their last node."""

    def name(series: SeriesInfo, written: str) -> str:
        nodes = split_path(series.path)
        kept = [node if at == 0 or at in levels else "*" for at, node in enumerate(nodes)]
        kept[-1] = "*" if split_path(written)[-1] in ("*", "**") else nodes[-1]
        return join_path([node if node == "*" else shown_node(node) for node in kept])

    return name


# --- plans ------------------------------------------------------------------------------------------------------------
def plan_by_time(query: Query, context: QueryContext, known: dict[str, Sequence[SeriesInfo]]) -> Plan:
    """Plan raw rows or aggregations, all series side by side. `known` has the series of each pattern."""
    later = context.release >= Release.V1_0
    find = finder(known, query.from_, quoted=later)
    return plan_series(query, context, known, find, finder(known, query.from_, quoted=later, under_each=later))


def plan_series(
    query: Query, context: QueryContext, known: dict[str, Sequence[SeriesInfo]], find: Find, find_condition: Find
) -> Plan:
    later = context.release >= Release.V1_0
    merge = merge_by_level(query.levels) if query.levels else None
    compiler = Compiler(find, nested=not later, merge=merge, precision=context.precision)
    header, held = _selected(query, context, compiler, known)
    if not held:
        return in_memory(header, None)
    ordering = ordering_of(query.order, compiler, len(held), query.from_)

    def rows(columns: Sequence[ResultColumn]) -> Operator:
        values = [*(column.value for column in columns), *ordering.values]
        if is_aggregation(query):
            return aggregated_rows(query, context, compiler, find_condition, values)
        source = raw_rows(query, values, condition_of(query.where, find_condition), ordering)
        return source if later else WithoutNull(source, "all")

    def reread(count: int, time: int, columns: Sequence[int]) -> Operator:
        values = [held[index].value for index in columns]
        if all(value.series is not None for value in values) and not has_call(query.where):
            condition = condition_of(query.where, find_condition)
            after = ((INT64_MIN, time - 1) if ordering.descending else (time + 1, INT64_MAX),)
            return raw_rows(
                query, values, replace(condition, intervals=intersect([condition.intervals, after])), ordering
            )
        # Compiled again, because functions such as DIFF keep state between batches.
        return reread_all(lambda: rows(_selected(query, context, compiler, known)[1]))(count, time, columns)

    source = rows(held)
    if is_aggregation(query) and not isinstance(query.grouping, GroupByTime) and ordering.descending:
        return finish(query, header, source, Ordering(keys=(SortKey(None, descending=True),)), held, reread)
    return finish(query, header, source, ordering, held, reread)


def has_call(node: Expression | None) -> bool:
    return node is not None and (isinstance(node, Call) or any(map(has_call, children_of(node))))


Selected: TypeAlias = tuple[Header, list[ResultColumn]]


def _selected(
    query: Query, context: QueryContext, compiler: Compiler, known: dict[str, Sequence[SeriesInfo]]
) -> Selected:
    """(the header, the columns that the rows hold). Plain ones are remembered while the same series are found."""
    plain = None if query.levels or query.slimit is not None or query.soffset else plain_of(query)
    key = (query.operation, query.grouping is None, context.release, context.series_max)
    series = list(known.values())
    if plain is not None and (made := plain.made(key, series)) is not None:
        before: Selected = made
        return before
    columns = columns_of(query, compiler)
    aggregation = is_aggregation(query)
    if aggregation and columns and query.grouping is not None and any(item.expression == _ENDS for item in query.items):
        columns.insert(0, end_column())
    header = result_header(query, columns, ignore_time=aggregation and query.grouping is None)
    found = header, physical(columns)
    _check_width(found[1], context)
    if plain is not None and len(columns) <= MATCHED_REMEMBERED_MAX:
        plain.keep(key, series, found)
    return found


def raw_rows(query: Query, values: Sequence[Value], condition: Condition, ordering: Ordering) -> Operator:
    leaves = tuple(dict.fromkeys(leaf for value in values for leaf in value.leaves))
    rows = None
    if query.limit is not None and condition.value is None and not ordering.keys and query.fill is None:
        rows = query.limit + query.offset
    order, source = leaf_rows(leaves, condition, descending=ordering.descending, rows=rows)
    if [value.series for value in values] == list(order):
        return source
    return Calculate(source, order, values, keys=len(ordering.values))


class WithEnds(Stage):
    """The rows of windows behind the last instant of each."""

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
    """Compile HAVING; it holds nowhere if one of its series is missing."""
    if query.having is None:
        return None
    tests = compiler.values(query.having) if all(map(find, paths_of(query.having))) else []
    return all_of(tests) if tests else NOWHERE


def aggregated_rows(
    query: Query,
    context: QueryContext,
    compiler: Compiler,
    find: Find,
    values: Sequence[Value],
    *,
    descending: bool = False,
) -> Operator:
    """The values over the groups that the statement asks for, after HAVING. `descending`: windows newest first."""
    having = having_of(query, compiler, find)
    calls = [value.whole for value in values if isinstance(value.whole, AggregateCall)]
    as_they_stand = having is None and len(calls) == len(values)
    if not as_they_stand:
        wanted = [*values, *(() if having is None else (having,))]
        leaves: tuple[Leaf, ...] = tuple(dict.fromkeys(leaf for value in wanted for leaf in value.leaves))
        calls = [leaf for leaf in leaves if isinstance(leaf, AggregateCall)]
    condition = condition_of(query.where, find)
    grouping = query.grouping
    if grouping is None or isinstance(grouping, GroupByTime):
        windows = WholeWindow() if grouping is None else windows_of(grouping, context.zone, context.precision)
        limited = having is None and query.fill is None and not query.order[1:] and query.limit is not None
        limited = limited and (not query.order or isinstance(query.order[0].expression, TimeOperand))
        descending = (descending or descending_by_time(query)) and grouping is not None
        high = query.limit + query.offset if limited and query.limit is not None else None
        rows = WindowRows(calls, windows, condition, descending=descending, high=high)
        if as_they_stand:
            return rows
        return Calculate(WithEnds(rows), (END, *calls), values, having)
    key = None
    match grouping:
        case ByVariation(node) | ByCount(node) | ByCondition(node):
            found = compiler.values(node)
            if not found:
                raise refuse("the expression of GROUP BY stands for no series")
            if len(found) > 1:
                raise refuse("the expression in group by clause shouldn't refer to more than one timeseries.")
            key = found[0]
    if isinstance(grouping, ByCount) and grouping.size < 1:
        raise refuse("GROUP BY COUNT needs a number of rows above 0", EXECUTE_ERROR)
    if isinstance(grouping, ByVariation) and grouping.delta and key is not None and not key.kind.is_number:
        raise refuse("Only support numeric type when delta != 0")
    if isinstance(grouping, ByCondition) and key is not None and key.kind != BOOLEAN:
        raise refuse("Only support boolean type in predict of group by series")
    from_newest = any(isinstance(one.expression, TimeOperand) and one.descending for one in query.order)
    groups = GroupRows(calls, rule_of(grouping), key, condition, from_newest=from_newest)
    return Calculate(groups, (END, *calls), values, having)
