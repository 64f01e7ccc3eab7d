"""Translates COLLATE, and refuses the statements in which it could change a result.

All accepted collations sort by bytes. Under `C` and its synonyms, however, PostgreSQL knows only the letters and spaces
of ASCII. An expression passes its collation on to those that use its result, also through a subquery.
"""

from __future__ import annotations

import re
from collections.abc import Collection

from sqlglot import exp

from iotdb_cluster.table_sql.bind.expressions import COMPARISONS, SqlCompiler
from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.table_sql.parse.names import decode_names
from iotdb_cluster.table_sql.parse.parser import Operator

_ASCII_COLLATIONS = ("C", "POSIX", "ucs_basic")
_CASE_FUNCTIONS = ("upper", "lower", "initcap")
# Any escaped letter, named class or option, except those that are known to mean the same in every alphabet.
_CLASS_OR_CASE = re.compile(r"\\(?![dDnrtfvAZ])[A-Za-z]|\[:|\(\?(?!:)")
_CASE_FLAG = re.compile("i")
_ONLY_COMPARING = (exp.Ordered, exp.Between, exp.In, *COMPARISONS)
_FINAL_CLAUSES = ("expressions", "distinct", "where", "group", "having")


def collate(compiler: SqlCompiler, node: exp.Collate) -> SqlValue:
    workspace = compiler.workspace
    if not _is_ascii(node):
        if decode_names(node.expression.name) != "default":
            raise unsupported(f"the collation {node.expression.name}")
    elif not workspace.has_checked_collations:
        workspace.has_checked_collations = True
        _check_statement(compiler, node.root())
    return compiler.value(node.this)


def _is_ascii(node: exp.Collate) -> bool:
    return decode_names(node.expression.name) in _ASCII_COLLATIONS


def _check_statement(compiler: SqlCompiler, statement: exp.Expr) -> None:
    affected = {id(node) for node in statement.walk() if _depends_on_alphabet(compiler, node)}
    for node in statement.find_all(exp.Collate) if affected else ():
        if _is_ascii(node) and _may_reach(node, affected):
            raise unsupported(
                'COLLATE "C" outside a sort key or comparison, on text that may reach upper, lower, initcap, ILIKE or '
                "a regular expression with classes or cases,"
            )


def _may_reach(node: exp.Expr, operations: Collection[int]) -> bool:
    """Return whether the collation of an expression may pass to one of the operations with these identities."""
    while (parent := node.parent) is not None:
        if id(parent) in operations:
            return True
        if isinstance(parent, _ONLY_COMPARING):
            return False
        if isinstance(parent, exp.Query | exp.Values):
            return parent.parent is not None or node.arg_key not in _FINAL_CLAUSES
        node = parent
    return True


def _depends_on_alphabet(compiler: SqlCompiler, node: exp.Expr) -> bool:
    """Return whether the result of an operation can depend on which characters are letters, capitals or spaces."""
    symbol = node.args["symbol"] if isinstance(node, Operator) else ""
    name = node.name if isinstance(node, exp.Anonymous) else ""
    if isinstance(node, exp.ILike) or symbol.endswith("~*") or name in _CASE_FUNCTIONS:
        return True
    if isinstance(node, exp.SimilarTo) or symbol in ("~", "!~"):
        return _may_contain(compiler, node.expression, _CLASS_OR_CASE)
    if name == "substring" or name.startswith("regexp_"):
        patterns, options = node.expressions[1:2], node.expressions[2:]
        return any(_may_contain(compiler, pattern, _CLASS_OR_CASE) for pattern in patterns) or any(
            _may_contain(compiler, option, _CASE_FLAG) for option in options
        )
    return False


def _may_contain(compiler: SqlCompiler, node: exp.Expr, part: re.Pattern[str]) -> bool:
    """Return True, unless the expression is a literal without this part."""
    while isinstance(node, exp.Paren | exp.Collate):
        node = node.this
    if not isinstance(node, exp.Literal) or compiler.workspace.statement.literals[int(node.name)].kind == "parameter":
        return True
    text = compiler.value(node).constant
    return isinstance(text, str) and part.search(text) is not None
