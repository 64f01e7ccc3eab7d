"""Checks of a SELECT that need no schema."""

from __future__ import annotations

from iotdb_cluster.dialects.queries import QueryOptions
from iotdb_cluster.query.errors import refuse_statement
from iotdb_cluster.query.expressions.compiler import aggregates_in, is_aggregate
from iotdb_cluster.query.expressions.values import refuse
from iotdb_cluster.query.functions.registry import LEGACY_FUNCTIONS, aggregate_of, function_of, unknown_function
from iotdb_cluster.query.planner.plain import END_TIME, is_aggregation, is_usual, plain_of
from iotdb_cluster.query.planner.series import descending_by_time, is_order_word
from iotdb_cluster.sql.ast.expressions import Call, Constant, ConstantKind, Expression, Path, children_of, has_paths
from iotdb_cluster.sql.ast.queries import ByCondition, ByCount, ByVariation, Query
from iotdb_cluster.sql.ast.statements import GroupByTime
from iotdb_cluster.sql.intervals import times_of


def check_query(query: Query, options: QueryOptions) -> None:
    """Raise CallerError if a SELECT combines clauses or expressions that cannot be used together."""
    if is_usual(query):
        return
    if options.legacy_clauses:
        _check_legacy_clauses(query, options)
    _check_items(query, options)
    aggregation = is_aggregation(query)
    raw = any(_reads_rows(item.expression) or computes_on_time(item.expression) for item in query.items)
    if raw and (aggregation or query.grouping is not None or query.levels or query.tags):
        for item in query.items:
            _check_function_names(item.expression)  # a misspelled aggregation counts as raw data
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
    if query.last and (query.slimit is not None or query.soffset) and not options.legacy_clauses:
        raise refuse("SLIMIT and SOFFSET can not be used in LastQuery.")
    match query.grouping:
        case ByVariation(node) | ByCount(node) | ByCondition(node) if aggregates_in(node):
            raise refuse("Aggregation expression shouldn't exist in group by clause")
    if query.tags and query.having is not None:
        raise refuse("Having clause is not supported yet in GROUP BY TAGS query")
    if query.tags and query.grouping is None and (query.limit is not None or query.slimit is not None):
        raise refuse("Limit or slimit are not supported yet in GROUP BY TAGS")
    if query.tags and any(not _is_of_series(item.expression) for item in query.items):
        raise refuse("GROUP BY TAGS only supports aggregations of plain series: expressions can't be used in it")
    if query.tags and not times_of(query.where)[1]:
        raise refuse("Only time filters are supported in GROUP BY TAGS query")
    _check_order(query, aggregation)
    if query.levels and query.grouping is not None and not isinstance(query.grouping, GroupByTime):
        raise refuse("GROUP BY CLAUSES doesn't support GROUP BY LEVEL now.")
    for clause, name in ((query.levels, "LEVEL"), (query.tags, "TAGS")):
        if clause and query.by_device:
            raise refuse(f"GROUP BY {name} does not support align by device now.")
    if not query.by_device and not query.last:
        for node in (key.expression for key in query.order):
            if is_order_word(node) and isinstance(node, Path):
                word = node.text.lower()
                where = "align by device" if word == "device" else "last"
                raise refuse(f"Sorting by {word} is only supported in {where} queries.")
    grouping = query.grouping
    if isinstance(grouping, GroupByTime) and grouping.step.total < grouping.interval.total:
        for item in query.items:
            _check_sliding(item.expression)
    months = isinstance(grouping, GroupByTime) and (grouping.interval.months or grouping.step.months)
    if months and descending_by_time(query) and not options.legacy_clauses:
        raise refuse("Group by month doesn't support order by time desc now.")


def _check_function_names(node: Expression) -> None:
    if isinstance(node, Call) and function_of(node) is None:
        raise unknown_function(node.name)
    for child in children_of(node):
        _check_function_names(child)


def _check_items(query: Query, options: QueryOptions) -> None:
    aliases = [item.alias for item in query.items if item.alias is not None]
    if len(set(aliases)) < len(aliases) and not options.columns_by_name:
        raise refuse("duplicate alias in select clause")
    nodes = [item.expression for item in query.items if item.expression != Path(END_TIME)]
    if query.levels and any(map(_counts_times, nodes)) and not query.stored:
        raise refuse("Count_time aggregation function using with group by level is not supported.")
    if len(nodes) > 1 and any(map(_counts_times, nodes)):
        raise refuse("Count_time aggregation can only exist alone, and cannot used with other queries or aggregations.")
    for node in nodes:
        _check_calls(node)
        is_label = options.legacy_clauses and isinstance(node, Constant) and node.kind is ConstantKind.STRING
        if _is_constant(node) and not is_label:
            raise refuse("Constant operand is not allowed: every column must read a series")


def _check_legacy_clauses(query: Query, options: QueryOptions) -> None:
    nodes, aggregation = [item.expression for item in query.items], is_aggregation(query)
    if _computes_rows(query):
        if aggregation:
            raise refuse("User-defined and built-in hybrid aggregation is not supported.")
        if query.type_fills:
            raise refuse("Fill functions are not supported in UDF queries.")
        if query.by_device:
            raise refuse("ALIGN BY DEVICE clause is not supported in UDF queries.")
    if query.disable_align and query.last:
        raise refuse("Disable align cannot be applied to LAST query.")
    if query.disable_align and (aggregation or query.type_fills):
        raise refuse(f"{operation_of(query)} doesn't support disable align clause.")
    has_all = any(fill.only is None for fill in query.type_fills)
    if has_all and query.grouping is None and not options.point_fill_for_all_types:
        raise refuse_statement("FILL without data types requires GROUP BY")
    for name in (node.name.upper() for node in nodes if isinstance(node, Call) and options.legacy_functions_only):
        if name not in LEGACY_FUNCTIONS:
            raise unknown_function(name, LEGACY_FUNCTIONS)


def operation_of(query: Query) -> str:
    """Return the operation name, such as "GROUPBYTIME", that older clients expect in the result header."""
    plain = plain_of(query)
    if query.last:
        return "LAST"
    if plain is None and _computes_rows(query):
        return "UDTF"
    if query.grouping is not None:
        return "GROUP_BY_FILL" if query.type_fills or query.fill else "GROUPBYTIME"
    if query.type_fills:
        return "FILL"
    return "AGGREGATION" if (is_aggregation(query) if plain is None else plain.aggregation) else "QUERY"


def _computes_rows(query: Query) -> bool:
    return any(children_of(item.expression) and not aggregates_in(item.expression) for item in query.items)


def _is_of_series(node: Expression) -> bool:
    """Return whether an expression is an aggregation of plain series, or `__endTime`."""
    if isinstance(node, Path):
        return node.text == END_TIME
    return isinstance(node, Call) and is_aggregate(node) and all(isinstance(one, Path) for one in node.arguments)


def _check_calls(node: Expression) -> None:
    """Raise CallerError if an expression contains a call whose arguments are all constants."""
    if isinstance(node, Call) and node.arguments and all(isinstance(one, Constant) for one in node.arguments):
        raise refuse(f"Invalid function expression, all the arguments are constant operands: {node.name}")
    for child in children_of(node):
        _check_calls(child)


def _check_order(query: Query, aggregation: bool) -> None:
    """Raise CallerError if ORDER BY uses raw series in an aggregation, or an aggregation in a raw query."""
    for key in query.order:
        if not is_order_word(key.expression) and (_reads_rows if aggregation else aggregates_in)(key.expression):
            raise refuse("Raw data and aggregation hybrid query is not supported.")


def _counts_times(node: Expression) -> bool:
    return (function := aggregate_of(node)) is not None and function.counts_rows


def _check_sliding(node: Expression) -> None:
    """Raise CallerError for an aggregation that, as in Apache IoTDB, does not support overlapping windows."""
    if (function := aggregate_of(node)) and not function.sliding:
        raise refuse(f"{function.name} with slidingWindow is not supported now")
    for child in children_of(node):
        _check_sliding(child)


def _reads_rows(node: Expression) -> bool:
    """Return whether an expression reads a series outside of any aggregation."""
    if is_aggregate(node):
        return False
    return (isinstance(node, Path) and node.text != END_TIME) or any(map(_reads_rows, children_of(node)))


def computes_on_time(node: Expression) -> bool:
    """Return whether an expression computes on the time and on no series, such as `time > 15`."""
    return bool(children_of(node)) and not has_paths(node) and not _is_constant(node)


def _is_constant(node: Expression) -> bool:
    return isinstance(node, Constant) or (bool(children := children_of(node)) and all(map(_is_constant, children)))
