"""SELECT as release 0.13 has it: the language of 0.12, arithmetic in the select list, and other fills of windows."""

from __future__ import annotations

import re
from collections.abc import Callable

from msgspec import structs

from iotdb_cluster.errors import CallerError, Status
from iotdb_cluster.sql.ast.expressions import (
    Binary,
    Call,
    Cast,
    Constant,
    Expression,
    Path,
    TimeOperand,
    Unary,
    children_of,
    paths_of,
)
from iotdb_cluster.sql.ast.queries import Fill, Query
from iotdb_cluster.sql.lexer import syntax_error
from iotdb_cluster.sql.parser import parse as parse_0_12
from iotdb_cluster.sql.statements import Statement
from iotdb_cluster.sql.times import ParseContext, semantic_error

Parse = Callable[[str, ParseContext], Statement]
_FILL = re.compile(
    r"\bfill\s*\(\s*(?:(?P<type>\w+)\s*\[)?(?P<method>[^\[\]()'\"]*|'[^']*'|\"[^\"]*\")\]?\s*\)", re.IGNORECASE
)
_INTO = re.compile(r"\binto\s+(aligned\s+)?([^\s,()]+(?:\s*,\s*[^\s,()]+)*)\s+(?=from\s+([^\s,;]+))", re.IGNORECASE)
_GROUPED = re.compile(r"\bgroup\s+by\b", re.IGNORECASE)
_ARITHMETIC = frozenset("+-*/%")
_FUNCTION_TEXT = """
SIN COS TAN ASIN ACOS ATAN DEGREES RADIANS ABS SIGN CEIL FLOOR ROUND EXP LN LOG10 SQRT STRING_MATCHES STRING_CONTAINS
DIFFERENCE NON_NEGATIVE_DIFFERENCE TIME_DIFFERENCE DERIVATIVE NON_NEGATIVE_DERIVATIVE TOP_K BOTTOM_K
"""
_FUNCTIONS_0_12 = frozenset(_FUNCTION_TEXT.split())  # the others came with 0.13
_AGGREGATION_TEXT = "MIN_TIME MAX_TIME MIN_VALUE MAX_VALUE COUNT AVG FIRST_VALUE SUM LAST_VALUE EXTREME"
_AGGREGATIONS = frozenset(_AGGREGATION_TEXT.split())


def parse_select(text: str, context: ParseContext, parse: Parse) -> Statement:
    """The statement; `parse` reads the tree dialect of later releases. Raises CallerError (401, 303)."""
    into = _INTO.search(text)
    if into is not None:
        return _copied(text, context, parse, into)
    fill = _FILL.search(text)
    if fill is not None and _GROUPED.search(text):
        return _filled_windows(text, context, parse, fill)
    if fill is not None and fill["type"] is None:  # FILL(previous) is 0.12's FILL(ALL[previous])
        text = f"{text[: fill.start()]}FILL(ALL[{fill['method']}]){text[fill.end() :]}"
    try:
        statement = parse_0_12(text, context)
    except CallerError as error:
        if error.code is not Status.SQL_PARSE_ERROR:
            raise
    else:
        nodes = [item.expression for item in statement.items] if isinstance(statement, Query) else []
        for node in nodes:
            if isinstance(node, Path) and node.text.isdigit():  # a name in 0.12
                raise _refused(f"Constant operand is not allowed: {node.text}", Status.METADATA_ERROR)
        if all(node.name.upper() in _FUNCTIONS_0_12 | _AGGREGATIONS for node in nodes if isinstance(node, Call)):
            return statement
    return _checked(text, parse(text, context))


def _copied(text: str, context: ParseContext, parse: Parse, into: re.Match[str]) -> Statement:
    """SELECT INTO some paths: those that do not begin at the root are below the first path of FROM."""
    aligned, listed, source = into.groups()
    targets = []
    for path in re.split(r"\s*,\s*", listed):
        if path.lower().startswith("root."):
            device, _, name = path.rpartition(".")
        elif "*" in source:
            device, name = "root.::", path.removeprefix("::")
        else:
            device, _, name = f"{source}.{path.removeprefix('::')}".rpartition(".")
        targets.append(f"{aligned or ''}{device}({name})")
    query = parse(f"{text[: into.start()]}INTO {', '.join(targets)} {text[into.end() :]}", context)
    if not isinstance(query, Query):
        raise _too_late(text)
    paths = [path for item in query.items for path in paths_of(item.expression)]
    if len(targets) != len(query.items) and not any("*" in path for path in (*paths, source)):
        message = "select into: the number of source paths and the number of target paths should be the same."
        raise semantic_error(message)
    return structs.replace(_checked(text, structs.replace(query, into=())), into=query.into)


def _filled_windows(text: str, context: ParseContext, parse: Parse, fill: re.Match[str]) -> Statement:
    """FILL of windows; one with a type fills the columns of that type alone."""
    query = _checked(text, parse(text[: fill.start()] + text[fill.end() :], context))
    method = fill["method"].strip()
    until_last = method.lower().startswith("previousuntillast")
    plain = parse(f"SELECT a FROM root FILL({'previous' + method[17:] if until_last else method})", context)
    if not isinstance(plain, Query) or plain.fill is None:
        return query
    found = Fill("until_last", None, plain.fill.bound) if until_last else plain.fill
    kind = (fill["type"] or "ALL").upper()
    return structs.replace(query, fill=structs.replace(found, only=None if kind == "ALL" else kind))


def _checked(text: str, statement: Statement) -> Query:
    """Raises CallerError (401) for what came with later releases: more than arithmetic, or expressions elsewhere."""
    plain = isinstance(statement, Query) and statement.having is None and not statement.into and not statement.tags
    if not isinstance(statement, Query) or not plain:
        raise _too_late(text)
    if not all(isinstance(key.expression, TimeOperand) for key in statement.order):
        raise syntax_error(text, 0, "mismatched input: rows are sorted by TIME alone until release 1.0")
    if statement.where is not None and not _is_plain_condition(statement.where):
        raise _too_late(text)
    for item in statement.items:
        if not _is_arithmetic(item.expression):
            raise _too_late(text)
        _check_calls(item.expression)
        if statement.by_device and not isinstance(item.expression, Path):
            raise _refused("ALIGN BY DEVICE clause is not supported in UDF queries.")
    return statement


def _refused(message: str, code: Status = Status.QUERY_PROCESS_ERROR) -> CallerError:
    return CallerError(code, f"Error occurred in query process: {message}")


def _check_calls(node: Expression) -> None:
    """Raises CallerError for calls that 0.13 does not take."""
    if isinstance(node, Call):
        if node.name.upper() in _AGGREGATIONS and not isinstance(node.arguments[0], Path):
            raise _refused("The argument of the aggregation function must be a time series.")
        if all(isinstance(argument, Constant) for argument in node.arguments):
            message = "Invalid function expression, all the arguments are constant operands"
            raise _refused(f"{message}: {node.name}", Status.METADATA_ERROR)
    for child in children_of(node):
        _check_calls(child)


def _too_late(text: str) -> CallerError:
    return syntax_error(text, 0, "the expression came with release 1.0: log in as a client of that release")


def _is_arithmetic(node: Expression) -> bool:
    if isinstance(node, Constant | Path):
        return True
    known = (
        isinstance(node, Call)
        or (isinstance(node, Cast) and bool(node.word))
        or (isinstance(node, Unary) and node.op == "-")
    )
    known = known or (isinstance(node, Binary) and node.op in _ARITHMETIC)
    return known and all(map(_is_arithmetic, children_of(node)))


def _is_plain_condition(node: Expression) -> bool:
    """Whether it compares paths and the time with constants alone."""
    if isinstance(node, Binary) and node.op in "&|":
        return _is_plain_condition(node.left) and _is_plain_condition(node.right)
    if isinstance(node, Binary):
        return node.op not in _ARITHMETIC and not children_of(node.left) and isinstance(node.right, Constant)
    return all(not children_of(child) for child in children_of(node))
