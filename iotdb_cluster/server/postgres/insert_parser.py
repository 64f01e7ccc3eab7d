"""Parses INSERT. Constants and parameters are recognized here; queries and other expressions stay text."""

from __future__ import annotations

from collections.abc import Callable

from iotdb_cluster.common.postgres.inserts import ConflictUpdate, TargetName, TextValue
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.server.postgres import commands
from iotdb_cluster.server.postgres.commands import InsertCell, ParameterCell
from iotdb_cluster.server.postgres.errors import PostgresError, SqlState, not_supported
from iotdb_cluster.server.postgres.tokens import TokenStream

_NULL = TextValue(None, "unknown")
_WORDS = {"null": _NULL, "default": _NULL, "true": TextValue("t", "bool"), "false": TextValue("f", "bool")}
_CAST_TYPES = {
    **{name: name for name in ("bool", "bytea", "date", "float4", "float8", "int2", "int4", "int8", "numeric")},
    **{name: name for name in ("text", "timestamp", "timestamptz", "varchar")},
    "bigint": "int8",
    "boolean": "bool",
    "character varying": "varchar",
    "decimal": "numeric",
    "double precision": "float8",
    "float": "float8",
    "int": "int4",
    "integer": "int4",
    "real": "float4",
    "smallint": "int2",
    "timestamp with time zone": "timestamptz",
    "timestamp without time zone": "timestamp",
}
_CONSTANT_TOKENS_MAX = 12
_CLAUSES = ("on conflict", "returning")
_QUERY_CLAUSES = ("union", "intersect", "except", "order", "limit", "offset", "fetch")  # they make VALUES a query
_ITEM_ENDS = (",", ")", "from", "where", "group", "having", *_QUERY_CLAUSES)
_OVERWRITE = "write ON CONFLICT (time, tags) DO UPDATE SET column = excluded.column, or leave out the clause"


def parse_target(tokens: TokenStream, names: list[str]) -> TargetName:
    """Parse the list of columns after the name of a table, if there is one."""
    following = tokens.peek(1).text
    is_query = following in ("select", "with", "table", "(") or (following == "values" and tokens.peek(2).text == "(")
    return TargetName(names[:-1], names[-1], [] if is_query else tokens.parenthesized(tokens.name))


def parse_insert(tokens: TokenStream, parse_query: Callable[[TokenStream], commands.RunQuery]) -> commands.InsertRows:
    """Parse everything after the word INSERT."""
    tokens.expect("into")
    names = tokens.separated(tokens.name, ".")
    alias = tokens.name() if tokens.accept("as") else names[-1]
    target = parse_target(tokens, names)
    if phrase := tokens.accept("overriding", "default values"):
        raise not_supported(f"INSERT with {phrase.upper()}")
    start = tokens.position
    source: list[list[InsertCell]] | commands.RunQuery
    source = tokens.separated(lambda: _row(tokens)) if tokens.accept("values") else []
    selected = {}
    unnested = []
    if not source or tokens.peek().text in _QUERY_CLAUSES:
        tokens.position = start
        query = tokens.split_before(*_CLAUSES)
        source = parse_query(query)
        query.position = 0
        selected = _selected_parameters(query)
        query.position = 0
        unnested = _unnested_parameters(query)
    elif any(len(row) != len(source[0]) for row in source):
        raise PostgresError(SqlState.SYNTAX_ERROR, "VALUES lists must all be the same length")
    if tokens.accept("on conflict"):
        target = target._replace(conflict=_conflict(tokens, alias))
    if tokens.accept("returning"):
        raise not_supported("INSERT with RETURNING")
    return commands.InsertRows(target, source, selected, unnested)


def _selected_parameters(query: TokenStream) -> dict[int, int]:
    """Return the numbers of the parameters that are whole items of a SELECT list, by position.

    Positions after a star count from the end, and are negative. An invalid query is left to the translator.
    """
    while query.peek().text == "(":
        query.position += 1
    if query.peek().text == "with":
        query.source_until("select")
    if not query.accept("select all", "select distinct", "select"):
        return {}
    items: list[TokenStream] = []
    while (not items or query.accept(",")) and not query.at_end and query.peek().text not in _ITEM_ENDS:
        interruption_point()
        items.append(query.split_until(*_ITEM_ENDS))
    stars = [index for index, item in enumerate(items) if item.values()[-1] == "*"] or [len(items)]
    positions = (*range(stars[0]), *range(stars[-1] + 1 - len(items), 0))
    return {index: number for index in positions if (number := _whole_parameter(items[index]))}


def _whole_parameter(item: TokenStream) -> int:
    """Return the number of the parameter that an item consists of, apart from an alias, or else 0."""
    cell = _constant(item, _CONSTANT_TOKENS_MAX)
    item.accept("as")
    item.position += item.peek().kind in ("word", "quoted") and item.peek().text not in ("isnull", "notnull")
    return cell.number if isinstance(cell, ParameterCell) and not cell.cast and item.at_end else 0


def _unnested_parameters(query: TokenStream) -> list[ParameterCell]:
    """Return the arrays of `SELECT * FROM unnest(a, b)` or `SELECT unnest(a), unnest(b)`, and none for other queries.

    An invalid query is left to the translator.
    """
    query.accept("(")
    if is_table := query.accept("select * from unnest ("):
        arrays = query.separated(lambda: _array_parameter(query))
    elif query.accept("select unnest ("):
        arrays = query.separated(lambda: _array_parameter(query), ") , unnest (")
    else:
        return []
    if not (all(arrays) and query.accept(")")):
        return []
    if query.accept("as") or (is_table and query.peek().kind == "word" and query.peek().text not in _ITEM_ENDS):
        query.position += 1
        if query.accept("("):  # the names of the columns
            query.source_until(")")
    query.accept(") )", ")")
    return list(filter(None, arrays)) if query.at_end else []


def _array_parameter(tokens: TokenStream) -> ParameterCell | None:
    """Consume `$1::type[]` or `CAST($1 AS type[])`. Return None for anything else."""
    separator, end = ("as", "[ ] )") if tokens.accept("cast (") else ("::", "[ ]")
    if (token := tokens.peek()).kind != "parameter":
        return None
    tokens.position += 1
    cast = tokens.accept(separator) and _type_name(tokens)
    return ParameterCell(int(token.text[1:]), cast) if cast and tokens.accept(end) else None


def _row(tokens: TokenStream) -> list[InsertCell]:
    interruption_point()
    tokens.expect("(")
    cells = [_cell(tokens)]
    while tokens.peek().text == ",":
        tokens.position += 1
        cells.append(_cell(tokens))
    tokens.expect(")")
    return cells


def _cell(tokens: TokenStream) -> InsertCell:
    start = tokens.position
    cell = _constant(tokens, start + _CONSTANT_TOKENS_MAX)
    if cell is not None and tokens.peek().text in (",", ")"):
        return cell
    tokens.position = start
    return commands.ExpressionCell(*tokens.split_until(",", ")").split_at_parameters())


def _constant(tokens: TokenStream, end: int) -> TextValue | ParameterCell | None:
    """Consume a literal or parameter with at most one cast, as drivers write them. Return None for anything else."""
    if tokens.position >= end:
        return None
    token = tokens.peek()
    tokens.position += 1
    cell: TextValue | ParameterCell | None
    if token.kind == "string":
        cell = TextValue(token.value, "unknown")
    elif token.kind == "number":
        cell = TextValue(token.text, "numeric")
    elif token.kind == "parameter":
        cell = ParameterCell(int(token.text[1:]))
    elif token.text in ("-", "+") and tokens.peek().kind == "number":
        cell = TextValue(token.text + tokens.take("number"), "numeric")
    elif token.text == "(":
        cell = _constant(tokens, end)
        cell = cell if tokens.accept(")") else None
    elif token.text == "cast" and tokens.accept("("):
        cell = _constant(tokens, end)
        cell = _with_cast(cell, _type_name(tokens)) if tokens.accept("as") else None
        cell = cell if tokens.accept(")") else None
    elif token.text in _WORDS:
        cell = _WORDS[token.text]
    else:
        tokens.position -= 1
        cast = _type_name(tokens)
        return TextValue(tokens.take("string"), "unknown", cast) if cast and tokens.peek().kind == "string" else None
    if tokens.peek().text != "::":
        return cell
    tokens.position += 1
    return _with_cast(cell, _type_name(tokens))


def _type_name(tokens: TokenStream) -> str:
    """Consume words, and return the name in pg_type of the type that they spell, or an empty string."""
    words = []
    while (token := tokens.peek()).kind == "word" and token.text != "as":
        words.append(token.text)
        tokens.position += 1
    return _CAST_TYPES.get(" ".join(words), "")


def _with_cast(cell: TextValue | ParameterCell | None, cast: str) -> TextValue | ParameterCell | None:
    if cell is None or cell.cast or not cast:
        return None
    if isinstance(cell, ParameterCell):
        return ParameterCell(cell.number, cast)
    # The translator handles casts that round or change the kind of a value, such as 1.5::int or 1::boolean.
    is_plain = cell.source == "unknown" or (cell.source == "numeric" and cast in ("float4", "float8", "numeric"))
    is_plain |= cast.startswith("int") and (cell.text or "").lstrip("-").isdigit()
    return TextValue(cell.text, cell.source, cast) if is_plain else None


def _not_an_overwrite(construct: str) -> PostgresError:
    reason = f"{construct} is not supported, because a row always overwrites one with the same time and tags"
    return PostgresError(SqlState.NOT_SUPPORTED, f"{reason}: {_OVERWRITE}")


def _conflict(tokens: TokenStream, alias: str) -> ConflictUpdate:
    if tokens.accept("on constraint"):
        raise _not_an_overwrite("ON CONFLICT ON CONSTRAINT")
    conflict = ConflictUpdate(tokens.parenthesized(tokens.name), [], [])
    if tokens.accept("do nothing"):
        raise _not_an_overwrite("ON CONFLICT DO NOTHING")
    if tokens.accept("where"):
        raise _not_an_overwrite("ON CONFLICT with WHERE")
    if not conflict.keys:
        raise tokens.error()
    tokens.expect("do update set")
    tokens.separated(lambda: _assignment(tokens, alias, conflict))
    if tokens.accept("where"):
        raise _not_an_overwrite("ON CONFLICT with WHERE")
    return conflict


def _assignment(tokens: TokenStream, alias: str, conflict: ConflictUpdate) -> None:
    """Parse `a = value` or `(a, b) = (value, value)`, and add the columns to `conflict`."""
    listed = tokens.parenthesized(tokens.name)
    columns = listed or [tokens.name()]
    tokens.expect("=")
    if listed:
        tokens.expect("(", "row (")
    for index, column in enumerate(columns):
        if index:
            tokens.expect(",")
        value = tokens.split_until(",", ")", "where", "returning").values()
        if value == ["excluded", ".", column]:
            conflict.replaced.append(column)
        elif value == ["coalesce", "(", "excluded", ".", column, ",", alias, ".", column, ")"]:
            conflict.coalesced.append(column)
        else:
            raise _not_an_overwrite(f'this value for "{column}" in DO UPDATE')
    if listed:
        tokens.expect(")")
