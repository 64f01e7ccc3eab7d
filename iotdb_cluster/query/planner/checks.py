"""Checks of a SELECT that need no schema."""

from __future__ import annotations

from iotdb_cluster.dialects.queries import QueryOptions
from iotdb_cluster.query.errors import metadata_error
from iotdb_cluster.query.expressions.values import invalid_query
from iotdb_cluster.query.functions.registry import LEGACY_FUNCTIONS, aggregate_of, function_of, unknown_function
from iotdb_cluster.query.planner.compiler import contains_aggregate, is_aggregate
from iotdb_cluster.query.planner.plain_select import END_TIME, is_aggregation, is_simple_query, plain_select_of
from iotdb_cluster.query.planner.series import descending_by_time, is_order_word
from iotdb_cluster.sql.ast.expressions import Call, Constant, ConstantKind, Expression, Path, children_of, has_paths
from iotdb_cluster.sql.ast.queries import ByCondition, ByCount, ByVariation, Query
from iotdb_cluster.sql.ast.statements import GroupByTime
from iotdb_cluster.sql.intervals import time_intervals_of


def check_query(query: Query, options: QueryOptions) -> None:
    """Raise CallerError if a SELECT combines clauses or expressions that cannot be used together."""
    if is_simple_query(query):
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
        if any(contains_aggregate(item.expression) and _reads_rows(item.expression) for item in query.items):
            raise invalid_query("Raw data and aggregation result hybrid calculation is not supported.")
        raise invalid_query("Raw data and aggregation hybrid query is not supported.")
    if not aggregation and (query.grouping is not None or query.levels or query.tags):
        raise invalid_query("Common queries and aggregated queries are not allowed to appear at the same time")
    if query.where is not None and contains_aggregate(query.where):
        raise invalid_query("aggregate functions are not supported in WHERE clause")
    if query.having is not None and (not aggregation or _reads_rows(query.having)):
        raise invalid_query("Expression of HAVING clause must to be an Aggregation")
    if query.last and query.by_device:
        raise invalid_query("Last query doesn't support align by device.")
    if query.last and (query.slimit is not None or query.soffset) and not options.legacy_clauses:
        raise invalid_query("SLIMIT and SOFFSET can not be used in LastQuery.")
    match query.grouping:
        case ByVariation(node) | ByCount(node) | ByCondition(node) if contains_aggregate(node):
            raise invalid_query("Aggregation expression shouldn't exist in group by clause")
    if query.tags and query.having is not None:
        raise invalid_query("Having clause is not supported yet in GROUP BY TAGS query")
    if query.tags and query.grouping is None and (query.limit is not None or query.slimit is not None):
        raise invalid_query("Limit or slimit are not supported yet in GROUP BY TAGS")
    if query.tags and any(not _aggregates_plain_series(item.expression) for item in query.items):
        raise invalid_query("GROUP BY TAGS only supports aggregations of plain series: expressions can't be used in it")
    if query.tags and not time_intervals_of(query.where)[1]:
        raise invalid_query("Only time filters are supported in GROUP BY TAGS query")
    _check_order(query, aggregation)
    if query.levels and query.grouping is not None and not isinstance(query.grouping, GroupByTime):
        raise invalid_query("GROUP BY CLAUSES doesn't support GROUP BY LEVEL now.")
    for clause, name in ((query.levels, "LEVEL"), (query.tags, "TAGS")):
        if clause and query.by_device:
            raise invalid_query(f"GROUP BY {name} does not support align by device now.")
    if not query.by_device and not query.last:
        for node in (key.expression for key in query.order):
            if is_order_word(node) and isinstance(node, Path):
                word = node.text.lower()
                where = "align by device" if word == "device" else "last"
                raise invalid_query(f"Sorting by {word} is only supported in {where} queries.")
    grouping = query.grouping
    if isinstance(grouping, GroupByTime) and grouping.step.total < grouping.interval.total:
        for item in query.items:
            _check_sliding(item.expression)
    months = isinstance(grouping, GroupByTime) and (grouping.interval.months or grouping.step.months)
    if months and descending_by_time(query) and not options.legacy_clauses:
        raise invalid_query("Group by month doesn't support order by time desc now.")


def _check_function_names(node: Expression) -> None:
    if isinstance(node, Call) and function_of(node) is None:
        raise unknown_function(node.name)
    for child in children_of(node):
        _check_function_names(child)


def _check_items(query: Query, options: QueryOptions) -> None:
    aliases = [item.alias for item in query.items if item.alias is not None]
    if len(set(aliases)) < len(aliases) and not options.columns_by_name:
        raise invalid_query("duplicate alias in select clause")
    nodes = [item.expression for item in query.items if item.expression != Path(END_TIME)]
    if query.levels and any(map(_counts_times, nodes)) and not query.stored:
        raise invalid_query("Count_time aggregation function using with group by level is not supported.")
    if len(nodes) > 1 and any(map(_counts_times, nodes)):
        raise invalid_query(
            "Count_time aggregation can only exist alone, and cannot used with other queries or aggregations."
        )
    for node in nodes:
        _check_calls(node)
        is_label = options.legacy_clauses and isinstance(node, Constant) and node.kind is ConstantKind.STRING
        if _is_constant(node) and not is_label:
            raise invalid_query("Constant operand is not allowed: every column must read a series")


def _check_legacy_clauses(query: Query, options: QueryOptions) -> None:
    nodes, aggregation = [item.expression for item in query.items], is_aggregation(query)
    if _computes_rows(query):
        if aggregation:
            raise invalid_query("User-defined and built-in hybrid aggregation is not supported.")
        if query.type_fills:
            raise invalid_query("Fill functions are not supported in UDF queries.")
        if query.by_device:
            raise invalid_query("ALIGN BY DEVICE clause is not supported in UDF queries.")
    if query.disable_align and query.last:
        raise invalid_query("Disable align cannot be applied to LAST query.")
    if query.disable_align and (aggregation or query.type_fills):
        raise invalid_query(f"{operation_of(query)} doesn't support disable align clause.")
    has_all = any(fill.only_type is None for fill in query.type_fills)
    if has_all and query.grouping is None and not options.point_fill_for_all_types:
        raise metadata_error("FILL without data types requires GROUP BY")
    for name in (node.name.upper() for node in nodes if isinstance(node, Call) and options.legacy_functions_only):
        if name not in LEGACY_FUNCTIONS:
            raise unknown_function(name, LEGACY_FUNCTIONS)


def operation_of(query: Query) -> str:
    """Return the operation name, such as "GROUPBYTIME", that older clients expect in the result header."""
    plain = plain_select_of(query)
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
    return any(children_of(item.expression) and not contains_aggregate(item.expression) for item in query.items)


def _aggregates_plain_series(node: Expression) -> bool:
    """Return whether an expression is an aggregation of plain series, or `__endTime`."""
    if isinstance(node, Path):
        return node.text == END_TIME
    return (
        isinstance(node, Call) and is_aggregate(node) and all(isinstance(argument, Path) for argument in node.arguments)
    )


def _check_calls(node: Expression) -> None:
    """Raise CallerError if an expression contains a call whose arguments are all constants."""
    if isinstance(node, Call) and node.arguments and all(isinstance(argument, Constant) for argument in node.arguments):
        raise invalid_query(f"Invalid function expression, all the arguments are constant operands: {node.name}")
    for child in children_of(node):
        _check_calls(child)


def _check_order(query: Query, aggregation: bool) -> None:
    """Raise CallerError if ORDER BY uses raw series in an aggregation, or an aggregation in a raw query."""
    for key in query.order:
        if not is_order_word(key.expression) and (_reads_rows if aggregation else contains_aggregate)(key.expression):
            raise invalid_query("Raw data and aggregation hybrid query is not supported.")


def _counts_times(node: Expression) -> bool:
    return (function := aggregate_of(node)) is not None and function.counts_rows


def _check_sliding(node: Expression) -> None:
    """Raise CallerError for an aggregation that, as in Apache IoTDB, does not support overlapping windows."""
    if (function := aggregate_of(node)) and not function.sliding:
        raise invalid_query(f"{function.name} with slidingWindow is not supported now")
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
