"""Compiles the select list as the client's dialect prescribes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.expressions.values import CompiledValue, invalid_query
from iotdb_cluster.query.functions.aggregates import AggregateCall
from iotdb_cluster.query.functions.registry import FUNCTIONS, LEGACY_FUNCTIONS, WITH_LEGACY_VARIANTS, aggregate_of
from iotdb_cluster.query.plan import QueryContext
from iotdb_cluster.query.planner.compiler import ExpressionCompiler, NamedSeries, NameMerger, SeriesFinder
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.schema import join_path, split_path
from iotdb_cluster.sql.ast.expressions import Call, Constant, Expression, Path
from iotdb_cluster.sql.ast.queries import Query, SelectItem

COLUMN_BYTES = 600  # one compiled column
MATCH_BYTES = 100  # one series that an item matches, before SLIMIT


@dataclass(frozen=True, slots=True)
class ResultColumn:
    """A named column of the result. `item` is the position of its expression in the select list."""

    name: str
    value: CompiledValue
    item: int = 0


def compiler_for(
    find: SeriesFinder, context: QueryContext, merge: NameMerger | None = None, *, stored: bool = False
) -> ExpressionCompiler:
    options = context.dialect.query
    functions = WITH_LEGACY_VARIANTS if options.legacy_function_variants else FUNCTIONS
    return ExpressionCompiler(
        find,
        nested=options.parenthesized_names,
        merge=merge,
        precision=context.precision,
        stored=stored,
        pushdown=True,
        functions=LEGACY_FUNCTIONS if options.legacy_functions_only else functions,
    )


def ambiguous_alias(item: SelectItem) -> CallerError:
    return invalid_query(f"alias '{item.alias}' can only be matched with one time series")


def too_many_series(context: QueryContext) -> CallerError:
    return invalid_query(
        f"Too many paths in one query! Currently allowed max deduplicated path number is {context.series_max}. "
        "Please use slimit or adjust max_deduplicated_path_num in iotdb-engine.properties."
    )


def apply_slimit[T](query: Query, columns: Sequence[T], *, strict: bool = False) -> list[T]:
    """Apply SLIMIT and SOFFSET. With `strict`, an SOFFSET that leaves no column is an error."""
    if strict and columns and query.soffset >= len(columns):
        raise invalid_query(
            f"The value of SOFFSET ({query.soffset}) is equal to or exceeds the number of sequences "
            f"({len(columns)}) that can actually be returned."
        )
    return list(columns[query.soffset : None if query.slimit is None else query.soffset + query.slimit])


def level_name(path: str, levels: Sequence[int], last: str) -> str:
    """Return the path with `last` as its last node, and `*` for the others that are not at these levels."""
    nodes = split_path(path)[:-1]
    return join_path([*(node if level == 0 or level in levels else "*" for level, node in enumerate(nodes)), last])


def merge_level_columns(
    query: Query, context: QueryContext, columns: Sequence[ResultColumn], merge: NameMerger
) -> list[ResultColumn]:
    """Make the columns to which GROUP BY LEVEL gives the same name aggregate the series of all their select items.

    Clients look columns up by name, so such columns cannot differ. Raises CallerError if they cannot be merged, except
    in a stored query, which must keep running.
    """
    by_name: dict[str, list[ResultColumn]] = {}
    for column in interruptible(columns):
        if query.items[column.item].alias is None:
            by_name.setdefault(column.name, []).append(column)
    merged: dict[str, CompiledValue] = {}
    for name, (first, *others) in interruptible(by_name.items()):
        if all(other.value.leaves == first.value.leaves for other in others):
            continue
        calls = [call for column in (first, *others) if isinstance(call := column.value.aggregate, AggregateCall)]
        members: list[NamedSeries] = [(value.series, "") for call in calls for value in call.arguments if value.series]
        try:
            merged[name] = _merged_value(query.items[first.item], name, members, context, merge)
        except CallerError:
            if not query.stored:
                raise
    return [replace(column, value=merged[column.name]) if column.name in merged else column for column in columns]


def _merged_value(
    item: SelectItem, name: str, members: Sequence[NamedSeries], context: QueryContext, merge: NameMerger
) -> CompiledValue:
    """Compile a select item to the one column `name`, which aggregates `members` in place of the item's own series."""
    if single_path(item.expression) is None:
        raise invalid_query(f"GROUP BY LEVEL gives different columns the name {name}: name each with AS")
    (value,) = compiler_for(lambda _: members, context, merge).values(item.expression)
    return value


# --- lists of series (`QueryOptions.selects_series`) ------------------------------------------------------------------
def single_path(node: Expression) -> str | None:
    """Return the path in an expression of the form `path` or `function(path)`, otherwise None.

    Aggregations that count rows also give None, because they do not have a result for each series.
    """
    if isinstance(node, Call) and len(node.arguments) == 1:
        function = aggregate_of(node)
        node = node if function is not None and function.counts_rows else node.arguments[0]
    return node.text if isinstance(node, Path) else None


def lists_series(query: Query) -> bool:
    """Return whether every select item is a constant, a path, or a call on a single path."""
    return all(isinstance(item.expression, Constant) or single_path(item.expression) for item in query.items)


def counts_all(item: SelectItem) -> bool:
    """Return whether an item is a `count(*)`, for which GROUP BY LEVEL merges different measurements.

    Apache IoTDB 0.12 does so only if the name is in lower case.
    """
    call, path = item.expression, single_path(item.expression) or ""
    name = "" if not isinstance(call, Call) else call.name.lower() if item.alias else call.name
    return name == "count" and (path == "*" or path.endswith("**"))


def listed_series(query: Query, find: SeriesFinder) -> list[tuple[int, NamedSeries]]:
    """Return (position in the select list, series) for each series that a query selects. Raises CallerError."""
    listed: list[tuple[int, NamedSeries]] = []
    with Reservation("the columns that its wildcards match") as reservation:
        for position, item in enumerate(interruptible(query.items)):
            path = single_path(item.expression)
            matches = () if path is None else find(path)
            if len(matches) > 1:
                if item.alias is not None and not query.levels:
                    raise ambiguous_alias(item)
                reservation.add(MATCH_BYTES * len(matches))
            listed += [(position, named) for named in matches]
    return listed


def series_columns(query: Query, context: QueryContext, find: SeriesFinder) -> list[ResultColumn]:
    """Compile a list of series. Only the columns that SLIMIT leaves are checked. Raises CallerError."""
    listed = listed_series(query, find)
    if query.levels:
        return apply_slimit(query, _level_columns(query, context, listed), strict=True)
    listed = apply_slimit(query, listed, strict=True)
    if context.dialect.query.limits_series and len({series for _, (series, _) in listed}) > context.series_max:
        raise too_many_series(context)
    columns: list[ResultColumn] = []
    compiler = compiler_for(lambda _: [listed[len(columns)][1]], context)
    with Reservation("the columns that its wildcards match", COLUMN_BYTES * len(listed)):
        for position, _ in interruptible(listed):
            (value,) = compiler.values(query.items[position].expression)
            columns.append(ResultColumn(query.items[position].alias or value.name, value, position))
    return columns


def _level_columns(
    query: Query, context: QueryContext, listed: Sequence[tuple[int, NamedSeries]]
) -> list[ResultColumn]:
    """Return one column for each function and merged path, even if its series come from several items."""
    groups: dict[tuple[str, str], tuple[int, list[NamedSeries]]] = {}
    kinds = [(getattr(item.expression, "name", ""), counts_all(item)) for item in query.items]
    for position, named in interruptible(listed):
        function, is_starred = kinds[position]
        name = level_name(named[0].path, query.levels, "*" if is_starred else named[0].measurement)
        groups.setdefault((function, name), (position, []))[1].append(named)
    columns: dict[str, ResultColumn] = {}
    for (_, name), (position, members) in interruptible(groups.items()):
        item = query.items[position]
        value = _merged_value(item, name, members, context, lambda *_: name)  # noqa: B023
        if item.alias in columns:
            raise ambiguous_alias(item)
        columns[item.alias or value.name] = ResultColumn(item.alias or value.name, value, position)
    return list(columns.values())
