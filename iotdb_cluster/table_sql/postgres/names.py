"""The length of identifiers, and the names of result columns."""

from __future__ import annotations

from sqlglot import exp

from iotdb_cluster.common.postgres.quoting import quote_name, unquote
from iotdb_cluster.table_sql.parse.names import decode_names, encode_name
from iotdb_cluster.table_sql.parse.parser import Conversion

NAME_BYTES_MAX = 63
UNNAMED = "?column?"

_FUNCTION_LIKE: dict[type, str] = {
    exp.Extract: "extract",
    exp.StrPosition: "position",
    exp.Overlaps: "overlaps",
    exp.Exists: "exists",
    exp.Array: "array",
    exp.AtTimeZone: "timezone",
}
_TRANSPARENT = (
    exp.Paren,
    exp.Window,
    exp.Filter,
    exp.WithinGroup,
    exp.Collate,
    exp.Bracket,
    exp.Subquery,
    exp.SetOperation,
)


def truncated_name(token: str) -> str:
    """Shorten an encoded name, which may be quoted, to the length that PostgreSQL keeps."""
    name = decode_names(unquote(token) if token[0] == '"' else token).encode()
    if len(name) <= NAME_BYTES_MAX:
        return token
    return quote_name(encode_name(name[:NAME_BYTES_MAX].decode(errors="ignore")))


def column_label(node: exp.Expr) -> str:
    """Return the name of a select list entry that has no alias."""
    return _label(node)[0]


def _first_column(source: exp.Expr) -> str:
    """Return the name of the first column of an item of FROM."""
    if source.alias_column_names:
        return source.alias_column_names[0]
    if not isinstance(source, exp.Table):
        return column_label(source)
    if isinstance(source.this, exp.Anonymous):
        return source.alias or source.this.name
    enclosing: exp.Expr = source
    while (parent := enclosing.parent) is not None:
        if isinstance(parent, exp.With):
            ctes = parent.expressions[: enclosing.index]
        else:
            ctes = parent.ctes if isinstance(parent, exp.Query) and not isinstance(enclosing, exp.With) else []
        for cte in ctes:
            if cte.alias == source.name:
                return next(iter(cte.alias_column_names), None) or column_label(cte.this)
        enclosing = parent
    return "time"


def _label(node: exp.Expr | None) -> tuple[str, bool]:
    """Return an expression's name, and whether an enclosing cast or CASE keeps it."""
    while isinstance(node, _TRANSPARENT):
        node = node.this
    if isinstance(node, exp.Column | exp.Anonymous):
        return node.name, True
    if isinstance(node, exp.Select) and node.expressions:
        if node.expressions[0].is_star and (source := node.args.get("from_")):
            return _first_column(source.this), True
        return node.expressions[0].alias or column_label(node.expressions[0]), True
    if isinstance(node, exp.Values):
        return "column1", True
    if isinstance(node, exp.Dot):
        return _label(node.expression) if isinstance(node.expression, exp.Func) else (node.name, True)
    if isinstance(node, Conversion | exp.Case):
        is_case = isinstance(node, exp.Case)
        name, is_kept = _label(node.args.get("default" if is_case else "this"))
        return (name, True) if is_kept else ("case" if is_case else node.args["to"].removesuffix("[]"), False)
    if type(node) in _FUNCTION_LIKE:
        return _FUNCTION_LIKE[type(node)], True
    return "interval" if isinstance(node, exp.Interval) else UNNAMED, False
