"""Binds the parameters of prepared statements, in both dialects."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from iotdb_cluster.common.postgres.queries import BoundParameter
from iotdb_cluster.common.postgres.quoting import quote_string
from iotdb_cluster.common.postgres.types import TYPES_BY_OID
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.expressions.variables import Late, assume, derive
from iotdb_cluster.table_sql.parse.literals import LiteralToken, query_tokens
from iotdb_cluster.tables.errors import semantic_error

# By the name of a parameter's type: the kind of literal that it stands for, and how to write its value as one.
_LITERALS: dict[str, tuple[str, Callable[[str], str]]] = {
    "bool": ("boolean", str),
    "int4": ("integer", str),
    "int8": ("integer", str),
    "float4": ("float", str),
    "float8": ("decimal", str),
    "text": ("string", quote_string),
    "bytea": ("blob", lambda text: f"X{quote_string(text[2:])}"),
    "date": ("typed", lambda text: f"DATE {quote_string(text)}"),
    "timestamptz": ("time", str),
    "interval": ("duration", str),
}
_NOT_FINITE = {"nan": "NaN", "inf": "Infinity", "-inf": "-Infinity"}


def bound_parameter(workspace: Workspace, number: int) -> tuple[int, Late[str] | None]:
    """Return the OID and the text of a parameter. Raises CallerError if the execution has no such parameter."""
    if not 1 <= number <= len(workspace.parameters):
        raise semantic_error(f"there is no parameter ${number}", "42P02")
    return workspace.parameters[number - 1]


def resolved_literal(literal: LiteralToken, workspace: Workspace) -> LiteralToken:
    """Return the literal that a parameter stands for in a table session, and any other token unchanged."""
    if literal.kind != "parameter" or workspace.dialect.clauses.infers_parameter_types:
        return literal
    oid, text = bound_parameter(workspace, int(literal.text[1:]))
    if text is None:
        return LiteralToken("null", "NULL")
    kind, spell = _LITERALS[TYPES_BY_OID[oid].name]
    if kind == "integer" and assume(str.startswith, text, "-"):  # counts and positions rely on unsigned literals
        kind = "negative"
    return LiteralToken(kind, derive(spell, text))


def with_literals(text: str, parameters: Sequence[BoundParameter]) -> str:
    """Write the values of its parameters into a statement from `number_markers`."""
    pieces = []
    for token in query_tokens(text):
        if token.lastgroup == "invalid":  # markers were numbered up to here
            pieces.append(text[token.start() :])
            break
        pieces.append(_sql_of(parameters[int(token[0][1:]) - 1]) if token.lastgroup == "parameter" else token[0])
    return "".join(pieces)


def _sql_of(parameter: BoundParameter) -> str:
    oid, text = parameter
    if text is None:
        return "NULL"
    kind, spell = _LITERALS[TYPES_BY_OID[oid].name]
    if kind == "time":
        return f"TIMESTAMP {quote_string(text)}"
    if kind == "float" or (kind == "decimal" and text in _NOT_FINITE):
        return f"CAST('{_NOT_FINITE.get(text, text)}' AS {'FLOAT' if kind == 'float' else 'DOUBLE'})"
    return spell(text)
