"""The rules and checks of 0.13's SELECT: the clauses of 0.12, arithmetic, and series paths after INTO."""

from __future__ import annotations

from typing import NoReturn

from lark.lexer import Token
from msgspec import structs

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.schema import join_path, split_path
from iotdb_cluster.sql.ast.expressions import (
    Binary,
    Call,
    Cast,
    Constant,
    ConstantKind,
    Expression,
    Path,
    TimeOperand,
    Unary,
    children_of,
    paths_of,
)
from iotdb_cluster.sql.ast.queries import Fill, IntoTarget, Query
from iotdb_cluster.sql.rules.common import Clause, raise_syntax_error, require_root
from iotdb_cluster.sql.source import SOURCE, syntax_error
from iotdb_cluster.sql.times import integer_of, semantic_error

_ARITHMETIC = ("+", "-", "*", "/", "%")
_AGGREGATES = (  # these were keywords before 1.0
    "MIN_TIME", "MAX_TIME", "MIN_VALUE", "MAX_VALUE", "COUNT", "AVG", "FIRST_VALUE", "SUM", "LAST_VALUE", "EXTREME",
)  # fmt: skip


class LegacySelectRules:
    """The grammar rules of the SELECT clauses that 1.0 removed."""

    def top(self, keyword: Token, _count: Token) -> Clause:
        return _legacy_clause(keyword)  # it has no effect

    def without_null(self, keyword: Token, _null: Token, scope: Token) -> Clause:
        return _legacy_clause(keyword, without_null=scope.lower())

    def disable_align(self, keyword: Token, _align: Token) -> Clause:
        return _legacy_clause(keyword, disable_align=True)

    def group_by_device(self, *_: Token) -> Clause:
        return _legacy_clause(None, by_device=True)

    def type_fill(self, name: Token, fill: Fill) -> Fill:
        if name.upper() not in ("ALL", *DataType.__members__):
            raise_syntax_error(name)
        return structs.replace(fill, only_type=None if name.upper() == "ALL" else name.upper())

    def type_fills(self, *fills: Fill) -> Clause:
        return _legacy_clause(None, type_fills=fills)


def _legacy_clause(keyword: Token | None, **fields: object) -> Clause:
    if not SOURCE.get().grammar.legacy_select:
        raise_syntax_error(keyword)
    return fields


def finish_legacy_select(query: Query) -> Query:
    """Apply 0.13's rules to a parsed SELECT: reject syntax added in 1.0, and give FILL and INTO their old meaning."""
    nodes = [item.expression for item in query.items if not isinstance(item.expression, TimeOperand)]
    if query.having is not None or query.tags or any(target.names for target in query.into):
        _reject_newer_syntax("this form of HAVING, GROUP BY or INTO")
    if not all(isinstance(key.expression, TimeOperand) for key in query.order):
        _reject_newer_syntax("ORDER BY anything but TIME")
    if not all(map(_is_arithmetic, nodes)) or not (query.where is None or _is_plain_condition(query.where)):
        _reject_newer_syntax("this expression")
    for node in nodes:
        if isinstance(node, Constant) and node.kind is ConstantKind.NUMBER:
            raise _query_error(Status.METADATA_ERROR, f"Constant operand is not allowed: {node.text}")
        _check_calls(node)
    fills = query.type_fills if query.fill is None else (query.fill,)
    if len(fills) == 1 and (query.grouping is not None or query.levels):
        if fills[0].after is not None:
            raise semantic_error("Only FILL(PREVIOUS) support specifying the time duration threshold.")
        query = structs.replace(query, fill=fills[0], type_fills=())
    elif fills:
        query = structs.replace(query, fill=None, type_fills=tuple(map(_with_quotes, fills)))
    check_legacy_clauses(query, aggregates=any(map(children_of, nodes)))  # the planner checks the functions
    return structs.replace(query, into=_resolve_targets(query)) if query.into else query


def _reject_newer_syntax(feature: str) -> NoReturn:
    raise syntax_error(SOURCE.get().text, 0, f"{feature} needs a client of version 1.0 or later")


def _query_error(code: Status, message: str) -> CallerError:
    return CallerError(code, f"Error occurred in query process: {message}")


def _is_arithmetic(node: Expression) -> bool:
    match node:
        case Binary(op) if op not in _ARITHMETIC:
            return False
        case Cast(function_name=""):
            return False
        case Constant() | Path() | Call() | Unary("-") | Binary() | Cast():
            return all(map(_is_arithmetic, children_of(node)))
    return False


def _is_plain_condition(node: Expression) -> bool:
    """Return whether a condition only compares paths and the time with constants."""
    match node:
        case Binary("&" | "|") | Unary("!"):
            return all(map(_is_plain_condition, children_of(node)))
        case Binary(_, Path(path), Constant(ConstantKind.TIME)):
            raise semantic_error(f"Unsupported type: [{path}]. Date can only be used to time")
        case Binary(op, left, right):
            return op not in _ARITHMETIC and not children_of(left) and isinstance(right, Constant)
    return not any(map(children_of, children_of(node)))


def _check_calls(node: Expression) -> None:
    if isinstance(node, Call):
        if is_legacy_aggregate(node) and not all(isinstance(argument, Path) for argument in node.arguments):
            message = "The argument of the aggregation function must be a time series."
            raise _query_error(Status.QUERY_PROCESS_ERROR, message)
        if all(isinstance(argument, Constant) for argument in node.arguments):
            message = f"Invalid function expression, all the arguments are constant operands: {node.name}"
            raise _query_error(Status.METADATA_ERROR, message)
    for child in children_of(node):
        _check_calls(child)


def _with_quotes(fill: Fill) -> Fill:
    """Add quotes to a string fill value, because Apache IoTDB includes them when it fills a single timestamp."""
    if fill.value is None or fill.value.kind is not ConstantKind.STRING:
        return fill
    return structs.replace(fill, value=Constant(ConstantKind.STRING, f"'{fill.value.text}'"))


def _resolve_targets(query: Query) -> tuple[IntoTarget, ...]:
    """Resolve the series paths after INTO. A path that does not start at the root is below the first FROM path."""
    source, targets = query.from_[0], []
    for target in query.into:
        path = target.device
        if not path.startswith("root."):
            path = f"{'root.::' if '*' in source else source}.{path.removeprefix('::')}"
        *device, name = split_path(path)
        targets.append(IntoTarget(join_path(device), (name,), query.into[0].aligned))
    paths = [path for item in query.items for path in paths_of(item.expression)]
    if len(targets) != len(query.items) and not any("*" in path for path in (*paths, source)):
        raise semantic_error(
            "select into: the number of source paths and the number of target paths should be the same."
        )
    return tuple(targets)


def with_continuous_targets(query: Query) -> Query:
    """Resolve the series paths after a continuous query's INTO. Bare names and placeholders apply to each device."""
    targets, by_device = [], query.by_device
    for target in query.into:
        if target.names:
            raise_syntax_error()
        *nodes, name = split_path(target.device)
        device = ".".join(nodes) or "root.::"
        require_root(device)
        by_device = by_device or not nodes or ("${" in target.device and not query.levels)
        targets.append(IntoTarget(device, (name,), query.into[0].aligned))
    return structs.replace(query, into=tuple(targets), by_device=by_device)


def check_legacy_clauses(query: Query, *, aggregates: bool) -> None:
    """Raise CallerError (303) if GROUP BY or `FILL(type[method])` does not fit the other clauses."""
    for fill in query.type_fills:
        if fill.method == "linear" and fill.only_type in ("TEXT", "BOOLEAN"):
            raise semantic_error(f"type {fill.only_type} cannot use linear fill function")
    if (query.grouping is not None or query.levels) and not aggregates:
        raise semantic_error("There is no aggregation function with group by query")
    if query.type_fills and query.grouping is None:
        _check_point_fill(query.where)
    elif query.type_fills:
        _check_window_fill(query)


def is_legacy_aggregate(node: Expression) -> bool:
    return isinstance(node, Call) and node.name.upper() in _AGGREGATES


def _check_point_fill(where: Expression | None) -> None:
    if not isinstance(where, Binary) or not isinstance(where.left, TimeOperand):
        raise semantic_error("Slice query must select a single time point")
    if where.op != "=" or not isinstance(where.right, Constant) or integer_of(where.right.text) is None:
        raise semantic_error('Only "=" can be used in fill function')


def _check_window_fill(query: Query) -> None:
    # Apache IoTDB 0.12 compares the function's name as it was typed.
    if not all(isinstance(item.expression, Call) and item.expression.name == "last_value" for item in query.items):
        raise semantic_error("Group By Fill only support last_value function")
    for fill in query.type_fills:
        if fill.method in ("linear", "value"):
            raise semantic_error(f"group by fill doesn't support {fill.method} fill")
